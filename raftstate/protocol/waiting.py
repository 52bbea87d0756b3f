"""Distinguishes the two meanings of a wait's timeout: nothing has happened, or the store did not answer.

A watch on a stalled store is silent, so silence proves nothing. A wait whose time is over asks the store once
more, and raises `WaitTimeoutError` only after an answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

from raftstate.errors import DeadlineError, NoLeaderError, ResourceExhaustedError, WaitTimeoutError
from raftstate.protocol.limits import as_seconds
from raftstate.protocol.types import Timeout

CONFIRM_S = 0.5
"""How long the store may take for that answer. A wait can outlast its timeout by this much."""

_limits_s: ContextVar[Sequence[float]] = ContextVar("raftstate_request_limits", default=())


def look_s(timeout_s: float) -> float:
    """Return how long a wait's request may take. Even a short wait must get its look at a slow store."""
    return max(timeout_s, 2 * CONFIRM_S)


@contextmanager
def limiting_requests(timeout: Timeout) -> Iterator[None]:
    """Return a block in which a call's timeout replaces a longer one of the client; None or 0: no change.

    So during an outage each request ends in time. Unlike after a cancel, it raises its own error.
    """
    if not timeout:
        yield
        return
    before = _limits_s.get()
    limits_s = [as_seconds(timeout)]
    _limits_s.set(limits_s)
    try:
        yield
    finally:
        limits_s.clear()  # tasks that the block has started keep its context
        _limits_s.set(before)  # `reset` would raise if the garbage collector closes the call


def request_timeout_s(client_timeout_s: float) -> float:
    """Return the timeout for a request that has none of its own."""
    limits_s = _limits_s.get()
    return min([client_timeout_s, *limits_s]) if limits_s else client_timeout_s


@asynccontextmanager
async def confirming(message: str) -> AsyncIterator[None]:
    """Return the block around a wait's last request. Raises a plain `DeadlineError` if it gets no answer.

    `message`: what seems not to have happened.
    """
    try:
        async with asyncio.timeout(CONFIRM_S):
            yield
    except WaitTimeoutError:
        raise
    except (TimeoutError, NoLeaderError, ResourceExhaustedError) as error:
        raise DeadlineError(f"{message}; the store did not answer, so this is not certain") from error


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Wait until an event is set, or the time is over; None: for ever."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


async def acquire_within(lock: asyncio.Lock | asyncio.Semaphore, timeout_s: float) -> bool:
    """Acquire a lock or a semaphore. Return False if the time is over first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await lock.acquire()
    return False
