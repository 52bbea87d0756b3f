"""Chooses libpq's options and a host, and logs in."""

from __future__ import annotations

import math
import time
from typing import Any

from raftstate.client.connection.postgres_url import PostgresUrl

_DEFAULTS = {
    "connect_timeout": "3",
    "fallback_application_name": "raftstate",
    # A write waits for as long as its connection lives. So a dead host must be noticed within seconds.
    "keepalives_idle": "4",
    "keepalives_interval": "1",
    "keepalives_count": "4",
    "tcp_user_timeout": "8000",
}
"""The URL, a service file and the environment all override these."""
_ADDRESS = ("host", "hostaddr", "port")
_SLOW_S = 1.0
FAILURES_AT_ONCE = 10
FAILURE_PAUSE_S = 0.5

_silent_at: dict[tuple[object, ...], float] = {}
"""When each address was last slow to fail. All clients of the process try such addresses last."""


class LoginLimit:
    """Slows a client's logins while they fail. Each costs the server a process and a line in its log.

    After `FAILURES_AT_ONCE` failures, it allows one for each `FAILURE_PAUSE_S`. Good logins don't count.
    """

    def __init__(self) -> None:
        self._allowed_at = -math.inf
        self._text = ""

    def note_failure(self, text: str) -> None:
        """Count a login that has failed, or has reached a standby."""
        earliest = time.monotonic() - FAILURES_AT_ONCE * FAILURE_PAUSE_S
        self._allowed_at = max(self._allowed_at, earliest) + FAILURE_PAUSE_S
        self._text = text

    def recent_failure(self) -> str:
        """Return the last failure's text if it is too early for another login; otherwise an empty string."""
        return self._text if time.monotonic() < self._allowed_at else ""


def options_of(url: PostgresUrl) -> dict[str, Any]:
    """Return libpq's options for a store. Raises `psycopg.ProgrammingError` for an unknown one."""
    from psycopg import conninfo, pq

    given = conninfo.conninfo_to_dict(conninfo.make_conninfo(url.server, **url.options))
    # libpq reads service files only for a connection. The invalid value stops this one before the network.
    probe = pq.PGconn.connect_start(
        conninfo.make_conninfo("", **given | {"target_session_attrs": "?"}).encode()
    )
    wanted = {name.encode() for name in (*_DEFAULTS, *_ADDRESS, "dbname")}
    found = {
        each.keyword.decode(): each.val.decode() for each in probe.info if each.val and each.keyword in wanted
    }
    probe.finish()
    # The environment may send an application's reads to a standby, where a store can't work. And with the
    # database's own encoding, psycopg may lack the codec.
    return {**_DEFAULTS, **found, "target_session_attrs": "read-write", **given, "client_encoding": "UTF8"}


def log_in(url: PostgresUrl) -> Any:
    """Return a connection of psycopg to the first host that accepts one. Raises the errors of psycopg."""
    import psycopg
    from psycopg import conninfo

    failures = []
    attempts = conninfo.conninfo_attempts(options_of(url))
    for attempt in sorted(attempts, key=lambda each: _silent_at.get(_address(each), 0)):
        began = time.monotonic()
        try:
            # As arguments of `connect`, some options would go to psycopg, and not to libpq.
            connection = psycopg.connect(conninfo.make_conninfo("", **attempt), autocommit=True)
        except psycopg.OperationalError as error:
            where = f"{attempt.get('host', '')}:{attempt.get('port', '')}: " if len(attempts) > 1 else ""
            failures.append(f"{where}{error}")
            if time.monotonic() - began > _SLOW_S:
                _silent_at[_address(attempt)] = began
        else:
            _silent_at.pop(_address(attempt), None)
            return connection
    raise psycopg.OperationalError("; ".join(failures))


def has_address(url: PostgresUrl, host: str, port: int, database: str) -> bool:
    """Return whether a URL certainly names this database."""
    import psycopg

    try:
        options = options_of(url)
    except psycopg.ProgrammingError:  # `log_in` explains it
        return False
    hosts = options.get("host", "").split(",")
    ports = options.get("port", "").split(",")
    addresses = zip(hosts, ports * len(hosts), strict=False)
    return options.get("dbname") == database and (host, str(port)) in addresses


def _address(attempt: dict[str, Any]) -> tuple[object, ...]:
    return tuple(map(attempt.get, _ADDRESS))
