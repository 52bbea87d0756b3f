"""Retries requests during an outage of the store. Errors that are not transient are raised at once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

from raftstate.errors import (
    ClockOffsetError,
    DeadlineError,
    IndefiniteError,
    NoLeaderError,
    RaftstateError,
    ResourceExhaustedError,
    SessionExpiredError,
)
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Row, Store, Timeout
from raftstate.protocol.types import RangeResult

T = TypeVar("T")

OUTAGES = NoLeaderError, DeadlineError, IndefiniteError, ResourceExhaustedError, SessionExpiredError
"""The transient errors of a request. All others are final."""
AGAIN_S = 0.2

OnOutage = Callable[[RaftstateError], None]
"""Is called before each retry, and before a refusal for a wrong clock is raised. It raises to give up."""


async def through_outages(work: Callable[[], Awaitable[T]], on_outage: OnOutage) -> T:
    """Do some work, and retry it during an outage of the store."""
    task = asyncio.current_task()
    assert task is not None
    cancels = task.cancelling()
    while True:
        try:
            return await work()
        except OUTAGES as error:
            # If a read fails just as its `gather` is cancelled, its error takes the cancel's place.
            if task.cancelling() > cancels:
                raise asyncio.CancelledError from error
            on_outage(error)
        except ClockOffsetError as error:  # no retry, because the change may hold a wrong time
            on_outage(error)
            raise
        await asyncio.sleep(AGAIN_S)


class OutageProofStore(MiddlewareStore):
    """A `Store` that retries reads and transactions during an outage.

    A transaction whose answer was lost is sent again. So applying it twice must do no harm, and its caller
    must expect that the first copy makes the store refuse the second.
    """

    def __init__(self, store: Store, on_outage: OnOutage) -> None:
        super().__init__(store, self._commit)
        self._on_outage = on_outage

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        return await through_outages(partial(self.inner.get, key, **named), self._on_outage)

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        return await through_outages(partial(self.inner.get_many, keys, **named), self._on_outage)

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        return await through_outages(partial(self.inner.range, start, end, **named), self._on_outage)

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        return await through_outages(partial(send, self.inner, change, timeout, otherwise), self._on_outage)
