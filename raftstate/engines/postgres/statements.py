"""Runs SQL on a blocking connection to Postgres, with timeouts.

The client stops waiting at a deadline, and the server stops waiting for a lock after `lock_timeout`.
"""

from __future__ import annotations

import selectors
import time
from typing import Any

ANSWER_S = 4.0
"""How long the server may take for a small statement."""
LONG_ANSWER_S = 30.0
"""How long the server may take to set up the schema, or for the checks of `raftstate doctor`."""
_SETTINGS = "set transaction isolation level read committed; set local lock_timeout = '750ms';"
"""Sent before the statements. The server needs its own timeout, because its process goes on waiting for a
lock after the client has closed the socket. Both settings end with the transaction, so they don't affect the
next user of a pooled connection.
"""
_ERROR_FIELDS = ord("C"), ord("M"), ord("D")
"""The codes of an error's SQLSTATE, message and detail in the protocol of Postgres."""


class StatementError(Exception):
    """A statement has failed. An empty SQLSTATE means a broken or silent connection."""

    def __init__(self, sqlstate: str, text: str, detail: str = "") -> None:
        super().__init__(text)
        self.sqlstate = sqlstate
        self.text = text
        self.detail = detail

    @classmethod
    def of(cls, result: Any) -> StatementError:
        """Return the error in a result of libpq."""
        fields = (result.error_field(code) or b"" for code in _ERROR_FIELDS)
        sqlstate, text, detail = (field.decode(errors="replace") for field in fields)
        return cls(sqlstate, text or "the connection broke", detail)


def select(connection: Any, sql: str, timeout_s: float = ANSWER_S) -> str:
    """Run statements on a psycopg connection, as one transaction in one round trip.

    Return the first column of the last statement's first row, as text; "" if there is no row, or for NULL.
    Raises `StatementError`, also if `timeout_s` passes.

    This uses libpq's non-blocking calls, because psycopg's `execute` has no timeout.
    """
    import psycopg

    pgconn = connection.pgconn
    deadline = time.monotonic() + timeout_s
    results = []
    try:
        pgconn.send_query(f"{_SETTINGS} {sql}".encode())
        with selectors.DefaultSelector() as selector:
            socket = selector.register(pgconn.socket, selectors.EVENT_READ).fd
            while True:
                is_sending = pgconn.flush()
                if is_sending or pgconn.is_busy():
                    events = selectors.EVENT_READ | (selectors.EVENT_WRITE if is_sending else 0)
                    selector.modify(socket, events)
                    if not selector.select(deadline - time.monotonic()):
                        raise StatementError("", f"no answer within {timeout_s:g} s after the login")
                    pgconn.consume_input()
                elif (result := pgconn.get_result()) is not None:
                    results.append(result)
                else:
                    break
    except (psycopg.Error, OSError) as error:
        raise StatementError("", " ".join(str(error).split())) from None
    for result in results:
        if result.status == psycopg.pq.ExecStatus.FATAL_ERROR:
            raise StatementError.of(result)
    return (results[-1].get_value(0, 0) or b"").decode() if results[-1].ntuples else ""
