"""Blocking statements that wait for a limited time, in the client and on the server."""

from __future__ import annotations

import selectors
import time
from typing import Any

ANSWER_S = 4.0
"""How long the server may take for a small statement."""
LONG_ANSWER_S = 30.0
_SETTINGS = "set transaction isolation level read committed; set local lock_timeout = '750ms';"
"""Closing a socket does not end a backend that waits for a lock. These last for one transaction, so they stay
on no connection of a pooler.
"""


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
        sqlstate, text, detail = (
            (result.error_field(code) or b"").decode(errors="replace") for code in b"CMD"
        )
        return cls(sqlstate, text or "the connection broke", detail)


def select(connection: Any, sql: str, timeout_s: float = ANSWER_S) -> str:
    """Run statements on a connection of psycopg, as one transaction in one round trip.

    Return the last one's first value; empty: it has none. Raises `StatementError`.
    """
    import psycopg

    pgconn, deadline, results = connection.pgconn, time.monotonic() + timeout_s, []
    try:
        pgconn.send_query(f"{_SETTINGS} {sql}".encode())
        with selectors.DefaultSelector() as selector:
            socket = selector.register(pgconn.socket, selectors.EVENT_READ).fd
            while True:
                is_sending = pgconn.flush()
                if is_sending or pgconn.is_busy():
                    selector.modify(
                        socket, selectors.EVENT_READ | (selectors.EVENT_WRITE if is_sending else 0)
                    )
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
