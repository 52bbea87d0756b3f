"""A store's database: how to connect to it, and what a client has seen of it."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from importlib.util import find_spec
from typing import Any, NamedTuple

import grpc

from raftstate._util.logs import hiding_logger
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.engines.postgres import restores, schema
from raftstate.engines.postgres.login import LoginLimit, log_in
from raftstate.engines.postgres.messages import Head
from raftstate.engines.postgres.statements import StatementError, select
from raftstate.errors import (
    ConfigError,
    FailedPreconditionError,
    PermissionDeniedError,
    RaftstateError,
    StorageError,
    UnauthenticatedError,
    WrongClusterError,
)

ON_STANDBY = ("25006", "0A000")
"""The SQLSTATEs with which a standby refuses a write, and a read of an unlogged table."""
TRANSIENT = (
    *ON_STANDBY,
    "08",  # connection exception, and all errors of PgBouncer
    "25P03",  # idle_in_transaction_session_timeout
    "25P04",  # transaction_timeout
    "28",  # invalid authorization: after our login, that is a pooler's own
    "40",  # transaction rollback, such as a deadlock
    "53",  # insufficient resources: disk, memory, connections
    "54000",  # program_limit_exceeded: no transaction ids until a vacuum, or no room for notifications
    "55006",  # object_in_use
    "55P03",  # lock_not_available
    "57",  # operator intervention: a cancel, a timeout, a shutdown
    "72",  # snapshot_too_old
)
"""The classes and codes of PostgreSQL's appendix A after which a retry may succeed. Others are final."""
_NO_SCHEMA = ("3D000", "3F000", "42883", "42P01")
REPLICA_ADVICE = "use its publisher; to switch, drop the subscription"
_OPTION_ADVICE = (
    "the URL takes libpq's options, such as sslmode=require. Leave out those of other drivers, and write a"
    " setting of the server as options=-cNAME%3DVALUE"
)

log = hiding_logger("raftstate.client")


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
        self.version = 0
        """The schema's version; 0: not known yet."""
        self.sentinel = 0
        """The latest sentinel that the store was seen with; see `restores`."""
        self.has_had_rights = False
        """Whether the role was once seen to have all rights for writes."""
        self.is_lost = False
        """Whether all calls fail, because the database has lost commits."""
        self.on_reconnect: Callable[[WrongClusterError], None] | None = None
        """If set, the client goes on after lost commits, and this resets it. Any thread may call it."""
        self.logins = LoginLimit()
        self._prepared_sentinel = 0
        self._has_logged_in = False

    def connect(self) -> Any:
        """Return a new connection of psycopg, in autocommit. This blocks.

        Raises `RpcFailure` if another attempt may succeed, and otherwise a `RaftstateError`.
        """
        import psycopg

        try:
            connection = log_in(self.url)
        except psycopg.ProgrammingError as error:
            raise ConfigError(
                f"{self.url.endpoint}: {_one_line(error)}; {_OPTION_ADVICE}", field="url"
            ) from None
        except psycopg.Error as error:
            raise self._connect_error(_one_line(error)) from None
        self._has_logged_in = True
        return connection

    def prepare(self, connection: Any) -> int:
        """Make or upgrade the schema, once and after each restore. Return the store's sentinel. This blocks.

        Raises `StatementError`, and errors as `connect` does.
        """
        name = self.url.schema
        had_store = bool(self.version)  # before the query, because another thread may be making the store
        sentinel = int(select(connection, restores.sentinel_sql(name)))
        if sentinel == restores.HALF_RESTORED:
            raise self.unavailable(restores.REFUSAL)
        if not sentinel and had_store:  # a new store would be in the way of a restore
            raise StatementError("3F000", f"the schema {name} has no store")
        if not self.may_make_store:
            self._require_store(connection)
        elif not sentinel:
            self.version = schema.prepare(connection, name)
            return self.prepare(connection)
        elif sentinel != self._prepared_sentinel:  # a dump may have an older version
            self.version = schema.prepare(connection, name)
            self._prepared_sentinel = sentinel
        elif self.version < schema.VERSION:  # its owner may have upgraded it since
            self.version = max(self.version, schema.version_of(connection, name))
        self.sentinel = sentinel
        return sentinel

    def _require_store(self, connection: Any) -> None:
        name = self.url.schema
        where = self.url.endpoint
        self.version = schema.version_of(connection, name)
        if not self.version:
            raise FailedPreconditionError(f"{where} has no store yet; a program's first call makes it")
        if schema.is_logical_replica(connection, name):
            raise FailedPreconditionError(f"{where} is a logical replica; {REPLICA_ADVICE}")

    def lacks_store(self) -> bool:
        """Return whether it is certain that the store was not made yet. This blocks."""
        try:
            with closing(self.connect()) as connection:
                return not int(select(connection, restores.sentinel_sql(self.url.schema)))
        except (RpcFailure, StatementError):  # a client retries these, and explains them
            return False

    def check(self) -> None:
        """Raise `WrongClusterError` if the database has ever lacked something that this client had seen."""
        if self.is_lost:
            raise self._lost_commits_error("connect again")

    def note(self, head: Head, seen_at_request: Seen) -> bool:
        """Remember the revision of a reply, before the caller sees it. False: repeat the request."""
        seen = self.seen
        if head.epoch != seen.epoch and seen != seen_at_request and seen.revision:
            # Two replies from different epochs have crossed, and were not checked against each other.
            return False
        self.store_id = head.store
        if head.revision >= max(1, seen.revision):
            self.seen = Seen(head.epoch, head.revision)
        return True

    def note_loss(self, seen_at_request: Seen) -> None:
        """React to lost commits. Raises `WrongClusterError`, unless the caller may ask again."""
        if self.on_reconnect is None:
            self.is_lost = True
        elif seen_at_request.epoch == self.seen.epoch:  # otherwise another connection has noticed it first
            error = self._lost_commits_error("read again what you rely on; this client goes on")
            error.detail["reconnected"] = True
            log.error("%s", error)
            self.on_reconnect(error)
            self.seen = Seen()
        self.check()

    def error_of(self, sqlstate: str, text: str) -> RpcFailure | RaftstateError:
        """Return the exception for a failed statement. An empty SQLSTATE means a broken connection."""
        where = self.url.endpoint
        if not sqlstate or sqlstate.startswith(TRANSIENT):
            return self.unavailable(text)
        if sqlstate == "42501" and self.url.reconnects and self.has_had_rights:
            return self.unavailable(text)  # a restore grants rights last
        if sqlstate in _NO_SCHEMA and self.url.reconnects and self.version:
            return self.unavailable(f"this client's store is gone: {text}; waiting for a restore")
        if sqlstate == "42501":
            return PermissionDeniedError(f"{where}: {text}; {rights_advice(self.url.schema)}")
        if sqlstate in _NO_SCHEMA and self.version:
            return WrongClusterError(f"{where}: this client's store is gone: {text}; connect again")
        kind = StorageError if sqlstate.startswith(("58", "XX")) else FailedPreconditionError
        return kind(f"{where}: {text} (SQLSTATE {sqlstate})")

    def unavailable(self, text: str) -> RpcFailure:
        """Return the failure after which the client tries again."""
        return RpcFailure(self.url.endpoint, grpc.StatusCode.UNAVAILABLE, text, None)

    def _lost_commits_error(self, advice: str) -> WrongClusterError:
        return WrongClusterError(
            f"{self.url.endpoint} has lost commits: this client has seen revision {self.seen.revision:,},"
            " which is not in the database's history. A standby that was behind was promoted, or an old copy"
            f" was restored. Check what is missing, and {advice}"
        )

    def _connect_error(self, text: str) -> RpcFailure | RaftstateError:
        """Classify a failed login by its text, because libpq gives no SQLSTATE for it.

        If the server's messages are not in English, all failures count as transient, and calls time out.
        """
        message = f"{self.url.endpoint}: {text}"
        is_dropped = re.search('database ".*" does not exist', text)
        if self._has_logged_in and (self.url.reconnects or not is_dropped):
            # The URL was right, so somebody may be rotating the password, or restoring the database.
            return self.unavailable(text)
        if "no password supplied" in text:
            return UnauthenticatedError(f"{message}; give it in the URL, in PGPASSWORD or in ~/.pgpass")
        if "authentication failed" in text and self.url.options.get("password") == "***":
            return UnauthenticatedError(
                f"{message}; str() has hidden the password of a SQLAlchemy URL, so use its"
                " render_as_string(hide_password=False)"
            )
        if "authentication failed" in text or "pg_hba.conf" in text:
            return UnauthenticatedError(message)
        if "permission denied to set role" in text:
            return PermissionDeniedError(f"{message}; grant that role to the one that logs in")
        if "FATAL" in text and ("does not exist" in text or "no such database" in text):
            return ConfigError(f"{message}; correct the URL, or create it", field="url")
        if re.search(
            r"invalid \S+ value|service .* not found|could not match|unsupported startup parameter", text
        ):
            return ConfigError(f"{message}; correct the URL", field="url")
        return self.unavailable(text)


def rights_advice(name: str) -> str:
    """Return what to do about a role that may not use the schema with this name."""
    return (
        f"to use a store that exists, the role needs `GRANT USAGE ON SCHEMA {name} TO role; GRANT SELECT,"
        f" INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {name} TO role; GRANT EXECUTE ON ALL ROUTINES IN"
        f" SCHEMA {name} TO role`. To make or upgrade a store, it must own the schema, or be allowed to"
        f" create it: have an administrator run `CREATE SCHEMA {name} AUTHORIZATION role`, or"
        " `GRANT owner TO role` if the schema exists"
    )


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())
