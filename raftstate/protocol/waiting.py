"""Distinguishes the two meanings of a wait's timeout: nothing has happened, or the store did not answer.

A watch on a stalled store is silent, so silence proves nothing. A wait whose time is over asks the store once
more, and raises `WaitTimeoutError` only after an answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from raftstate.errors import DeadlineError, NoLeaderError, ResourceExhaustedError, WaitTimeoutError

CONFIRM_S = 0.5
"""How long the store may take for that answer. A wait can outlast its timeout by this much."""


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
