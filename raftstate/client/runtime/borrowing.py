"""Lets a client read through an application's connection, during `together(connection=...)`.

Behind a pooler, open transactions may hold all connections. A read on another one would then wait for the
transaction that waits for it. The context carries the loan, so it also covers the reads of encryption keys.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from raftstate._util.loop_calls import Call, Outcome

T = TypeVar("T")

Read = Callable[[Any, float], Awaitable[Any]]
"""Answers the request of a get or a range, with a timeout in seconds."""
Blocking = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a function on the application's thread."""

_loan: ContextVar[Loan | None] = ContextVar("raftstate_loan", default=None)


class Loan:
    """Redirects a client's reads. A task's context may keep it after the block, so `end` turns it off."""

    def __init__(self, client: object) -> None:
        self._client = client
        self._loop: asyncio.AbstractEventLoop | None = None
        self._read: Read | None = None

    def begin(self, read: Read) -> None:
        """Use this function for reads on the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._read = read

    def end(self) -> None:
        """Use the client's own connections again."""
        self._read = None

    @contextmanager
    def in_context(self) -> Iterator[None]:
        """Apply to the calls and tasks that begin in this block."""
        token = _loan.set(self)
        try:
            yield
        finally:
            _loan.reset(token)


def borrowed_read(client: object) -> Read | None:
    """Return the function for a client's reads in this context; None: use its own connections."""
    loan = _loan.get()
    if loan is None or loan._client is not client or loan._loop is not asyncio.get_running_loop():
        return None
    return loan._read


class CallerThread:
    """Runs statements on the thread that waits for a sync client. Django allows no other thread to do so.

    `finish`: begins a call, calls a function that waits for it, and returns the call's result.
    """

    def __init__(self, loan: Loan, finish: Callable[[Call[Any], Callable[[], None] | None], Any]) -> None:
        self._loan = loan
        self._finish = finish
        self._thread: int | None = threading.get_ident()
        self._inbox: SimpleQueue[tuple[Callable[[], Any], Outcome[Any]] | None] = SimpleQueue()

    def run(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        """Implements `sync_wrapper.Run`. Other threads, and calls after `close`, borrow nothing."""
        call = Call(coroutine)
        result: T
        if threading.get_ident() != self._thread:
            result = self._finish(call, None)
        else:
            call.when_known(lambda: self._inbox.put(None))
            with self._loan.in_context():
                result = self._finish(call, lambda: self._serve(call))
        return result

    async def call(self, function: Callable[[], T]) -> T:
        """Run a function on the caller's thread, and return its result."""
        outcome: Outcome[T] = Outcome()
        self._inbox.put((function, outcome))
        if self._thread is None:
            self.close()
        return await outcome

    def close(self) -> None:
        """End the loan. Cancel the reads that still wait, as the siblings of a failed one do."""
        self._loan.end()
        self._thread = None
        with suppress(Empty):
            while True:
                if waiting := self._inbox.get_nowait():
                    _, outcome = waiting
                    outcome.fail(asyncio.CancelledError())

    def _serve(self, call: Call[Any]) -> None:
        while not call.is_known:
            if waiting := self._inbox.get():
                function, outcome = waiting
                try:
                    outcome.succeed(function())
                except Exception as error:  # noqa: BLE001 - the coroutine raises it
                    outcome.fail(error)
