"""A store's database: how to connect to it, and what a client has seen of it."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Any, NamedTuple

import grpc

from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.engines.postgres import schema
from raftstate.errors import (
    ConfigError,
    FailedPreconditionError,
    PermissionDeniedError,
    RaftstateError,
    StorageError,
    UnauthenticatedError,
    WrongClusterError,
)

_DEFAULTS = {
    "target_session_attrs": "read-write",
    "connect_timeout": "3",
    "fallback_application_name": "raftstate",
    # A write waits for as long as its connection lives. So a dead host must be noticed within seconds.
    "keepalives_idle": "4",
    "keepalives_interval": "1",
    "keepalives_count": "4",
    "tcp_user_timeout": "8000",
}
"""Options of libpq. The URL can override them."""
_PASSING = ("08", "25006", "40", "53300", "55P03", "57")
"""The beginnings of SQLSTATEs after which another attempt may succeed."""
_NO_SCHEMA = ("3F000", "42883", "42P01")


class Seen(NamedTuple):
    """The highest revision that a client has been shown, and the store's epoch at that time."""

    epoch: int = 0
    revision: int = 0


class Database:
    """What all connections of a client share, on all its event loops and in its forked children.

    Raises `ConfigError` if psycopg is not installed.
    """

    def __init__(self, url: PostgresUrl) -> None:
        if find_spec("psycopg") is None:
            raise ConfigError(
                f"{url.endpoint} needs the extra `postgres`: run `pip install '.[postgres]'` in a clone of"
                " raftstate's repository",
                field="url",
            )
        self.url = url
        self.seen = Seen()
        self.store_id = 0
        self.may_make_store = True
        self._is_prepared = False
        self._is_lost = False

    def connect(self, *, prepares: bool = True) -> Any:
        """Return a new connection of psycopg, in autocommit. This blocks.

        `prepares`: make or upgrade the schema, once. Raises `RpcFailure` if another attempt may succeed, and
        otherwise a `RaftstateError`.
        """
        import psycopg

        try:
            # With the database's own encoding, psycopg may return bytes for text, or lack the codec.
            options = _DEFAULTS | self.url.options | {"client_encoding": "UTF8"}
            # As arguments of `connect`, some options would go to psycopg, and not to libpq.
            conninfo = psycopg.conninfo.make_conninfo(self.url.server, **options)
            # PgBouncer may give each statement another connection, which lacks the prepared ones.
            connection = psycopg.connect(conninfo, autocommit=True, prepare_threshold=None)
        except psycopg.ProgrammingError as error:
            raise ConfigError(f"{self.url.endpoint}: {_one_line(error)}", field="url") from None
        except psycopg.Error as error:
            raise self._not_connected(_one_line(error)) from None
        try:
            if prepares and not self._is_prepared:
                if not self.may_make_store and not schema.version_of(connection, self.url.schema):
                    raise FailedPreconditionError(
                        f"{self.url.endpoint} has no store yet; a program's first call makes it"
                    )
                schema.prepare(connection, self.url.schema)
                self._is_prepared = True
        except BaseException as error:
            connection.close()
            if isinstance(error, psycopg.Error):
                raise self.error_of(error.sqlstate or "", _one_line(error)) from None
            raise
        return connection

    def lacks_store(self) -> bool:
        """Return whether it is certain that the store was not made yet. This blocks."""
        import psycopg

        try:
            with self.connect(prepares=False) as connection:
                return not schema.version_of(connection, self.url.schema)
        except (RpcFailure, psycopg.Error):  # a client retries these, and explains them
            return False

    def check(self) -> None:
        """Raise `WrongClusterError` if the database has ever lacked something that this client had seen."""
        if self._is_lost:
            raise self._lost()

    def error_of(self, sqlstate: str, text: str) -> RpcFailure | RaftstateError:
        """Return the exception for a failed statement. An empty SQLSTATE means a broken connection."""
        where = self.url.endpoint
        if sqlstate == "RS001":
            self._is_lost = True
            return self._lost()
        if not sqlstate or sqlstate.startswith(_PASSING):
            return self.unavailable(text)
        if sqlstate == "42501":
            return PermissionDeniedError(f"{where}: {text}; {rights_advice(self.url.schema)}")
        if sqlstate in _NO_SCHEMA and self._is_prepared:
            return WrongClusterError(f"{where}: this client's store is gone: {text}; connect again")
        kind = StorageError if sqlstate.startswith(("53", "58", "XX")) else FailedPreconditionError
        return kind(f"{where}: {text} (SQLSTATE {sqlstate})")

    def unavailable(self, text: str) -> RpcFailure:
        """Return the failure after which the client tries again."""
        return RpcFailure(self.url.endpoint, grpc.StatusCode.UNAVAILABLE, text, None)

    def _lost(self) -> WrongClusterError:
        return WrongClusterError(
            f"{self.url.endpoint} has lost commits: this client has seen revision {self.seen.revision:,},"
            " which is not in the database's history. A standby that was behind was promoted, or an old copy"
            " was restored. Check what is missing, and connect again"
        )

    def _not_connected(self, text: str) -> RpcFailure | RaftstateError:
        """libpq has no SQLSTATE for these. If the server speaks another language, calls time out instead."""
        told = f"{self.url.endpoint}: {text}"
        if "no password supplied" in text:
            return UnauthenticatedError(f"{told}; give it in the URL, in PGPASSWORD or in ~/.pgpass")
        if "authentication failed" in text or "pg_hba.conf" in text:
            return UnauthenticatedError(told)
        if "FATAL" in text and ("does not exist" in text or "no such database" in text):
            return ConfigError(f"{told}; correct the URL, or create it", field="url")
        if re.search(r"invalid \w+ value|unsupported startup parameter", text):  # of libpq, and of PgBouncer
            return ConfigError(f"{told}; correct the URL", field="url")
        return self.unavailable(text)


def rights_advice(name: str) -> str:
    """Return what to do about a role that may not use the schema with this name."""
    return (
        f"the role must own the schema {name}, or be allowed to create it: have an administrator run"
        f" `CREATE SCHEMA {name} AUTHORIZATION role`, or `GRANT owner TO role` if the schema exists"
    )


def _one_line(error: Exception) -> str:
    # The server's quotation of our own statement tells a user nothing.
    return " ".join(str(error).partition("\nLINE ")[0].split())
