"""Watches deliver each change to a set of keys once and in order, even when nodes fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Self

from raftstate._util.sync_wrapper import AsyncClosing
from raftstate.client.runtime.pickling import HoldsClient
from raftstate.client.watch.inbox import EventKind, Inbox, WatchEvent
from raftstate.client.watch.stream import Watcher
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    RaftstateError,
    WaitTimeoutError,
)
from raftstate.pb.v1 import watch_pb2
from raftstate.protocol import limits
from raftstate.protocol.effects import without_effects
from raftstate.protocol.limits import Key
from raftstate.protocol.requests import interval_to_compare, interval_to_read
from raftstate.protocol.sealed import refuse_sealed
from raftstate.protocol.types import Timeout
from raftstate.protocol.waiting import confirming

_BEHIND_S_MIN = 0.005
_BEHIND_S_MAX = 0.5


def progress_pause_s(behind_s: float) -> float:
    """Return the pause between two requests for progress, for a watch that has been behind this long.

    It grows, because the answers queue up with the events. Frequent ones would keep a busy client behind.
    """
    return min(_BEHIND_S_MAX, max(_BEHIND_S_MIN, behind_s / 4))


def watch_request(
    key: Key | None,
    range_end: Key | None,
    prefix: Key | None,
    start_revision: int | None,
    prev_kv: bool,
    kinds: EventKind | None,
) -> watch_pb2.WatchCreate:
    """Return the request that creates a watch. Raises `InvalidArgumentError`."""
    if kinds not in (None, "put", "delete"):
        raise InvalidArgumentError(f'kinds must be None, "put" or "delete", got {kinds!r}', field="kinds")
    first, end = _interval(key, range_end, prefix)
    if start_revision is not None:
        limits.check_count(start_revision, "start_revision", 1, limits.COUNT_MAX)
    return watch_pb2.WatchCreate(
        key=first,
        range_end=end,
        start_revision=start_revision or 0,
        prev_kv=limits.check_flag(prev_kv, "prev_kv"),
        progress_notify=True,
        no_put=kinds == "delete",
        no_delete=kinds == "put",
    )


def _interval(key: Key | None, range_end: Key | None, prefix: Key | None) -> tuple[bytes, bytes]:
    """Return (key, range_end) as the wire wants them."""
    if prefix is not None or (key is not None and range_end is None):
        return interval_to_compare(key, range_end, prefix)
    first, end = interval_to_read(key, range_end, None)
    if end != limits.ALL_KEYS and end <= first:
        raise InvalidArgumentError(
            f"range_end must lie above key, or nothing can happen between them: got key {key!r}, range_end"
            f" {range_end!r}",
            field="range_end",
        )
    return first, end


class AsyncWatch(HoldsClient, AsyncClosing):
    """The changes to a key, an interval or a prefix: `async for event in watch`.

    A watch begins when you enter `async with`, which waits until a node has created it, or with `async
    for`. It ends at the end of `async with`, with `close`, or when the object is garbage collected. If its
    node fails, the watch continues on another one, and no change is missed or repeated. The client buffers up
    to 4 MiB of events that nobody has taken, and fetches the rest later.

    The iteration ends when the watch is closed.

    Raises:
        OutOfRangeError: the revision to continue from is compacted. `detail["compacted_revision"]` is the
            first revision from which a new watch can begin. Events that arrived earlier are delivered first.
        ClosedError: the client was closed.
        WrongClusterError: the addresses belong to several clusters, or only to other ones.
        FailedPreconditionError: the watch belongs to another event loop or process.
        RaftstateError: a node refuses the watch for good, for another reason.

    Several tasks may share a watch; each event goes to one of them.
    """

    def __init__(
        self,
        connect: Callable[[], Watcher],
        read_revision: Callable[[bytes], Awaitable[int]],
        request: watch_pb2.WatchCreate,
        timeout_s: float,
        *,
        is_raw: bool = False,
    ) -> None:
        self._is_raw = is_raw
        self._connect = connect
        self._read_revision = read_revision
        self._timeout_s = timeout_s
        self._watcher: Watcher | None = None
        self._inbox = Inbox(request)
        self._has_start = bool(request.start_revision)
        """Whether it has the same events, however late it begins."""
        self._closed = False

    @property
    def revision(self) -> int:
        """All events up to and including this revision have been delivered.

        To continue later, begin a new watch with `start_revision=watch.revision + 1`. 0: the watch has no
        `start_revision`, and has not begun.
        """
        return self._inbox.handed_out

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    async def __aenter__(self) -> Self:
        await self._begin(self._timeout_s)
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent:
        try:
            return await self._next(None)
        except ClosedError:
            if self._closed:
                raise StopAsyncIteration from None
            raise

    async def _begin(self, timeout: Timeout = None) -> None:
        """Wait until a node has created the watch. If one ever has, this returns at once.

        Args:
            timeout: how long to wait for that, in seconds; None: for ever.

        Raises:
            NoLeaderError: no node was reached in time; the message lists the nodes that were tried.
            DeadlineError: a node was reached, but did not create the watch in time.
            RaftstateError: otherwise as the iteration.
        """
        timeout_s = None if timeout is None else limits.check_timeout(timeout)
        watcher = self._ensure_started()
        inbox = self._inbox
        try:
            async with asyncio.timeout(timeout_s):
                while not inbox.created:
                    if inbox.error is not None:
                        raise _copy_error(inbox.error)
                    await self._wait_for_news()
        except TimeoutError:
            await self.close()
            raise watcher.timeout_error(timeout_s or 0) from None
        except BaseException:
            await self.close()
            raise

    async def next(self, timeout: float | timedelta | None = None) -> WatchEvent:
        """Return the next event. If cancelled, no event is lost.

        Args:
            timeout: how long to wait for an event, in seconds; None: for ever.

        Raises:
            WaitTimeoutError: there is no event yet; the watch continues.
            DeadlineError: the store did not answer, so there may be one; the watch continues.
            ClosedError: the watch or the client was closed.
            OutOfRangeError: the revision to continue from is compacted. Iterating raises this, too.
            FailedPreconditionError: the watch has no `start_revision`, and was not entered.
            RaftstateError: the watch has ended for another reason.
        """
        if self._watcher is None and not self._has_start and not self._closed:
            raise FailedPreconditionError(
                "this watch has not begun, so it lacks the changes up to now; enter it with `async with`, or"
                " give it a start_revision"
            )
        return await self._next(timeout)

    async def _next(self, timeout: float | timedelta | None) -> WatchEvent:
        event = self._take()
        while event is None:
            await self._arrival(timeout)
            event = self._take()
        return event

    async def close(self) -> None:
        """End the watch. Tasks that wait for an event stop waiting, and undelivered events are dropped."""
        self._closed = True
        if self._watcher is not None:
            self._watcher.remove(self._inbox)
        self._inbox.drop()
        self._inbox.end(ClosedError("the watch was closed"))

    def __del__(self) -> None:
        # May run on any thread, even after the loop has ended.
        if self._watcher is not None and not self._closed:
            self._watcher.remove_soon(self._inbox)

    # ---- for mirrors

    async def _news(self, known: int) -> list[WatchEvent]:
        """Wait until there are events or `revision` is above `known`, then return the events. Raises as the
        iteration.
        """
        self._ensure_started()
        self._refill()
        inbox = self._inbox
        while not inbox.events and self.revision <= known:
            if inbox.error is not None:
                raise _copy_error(inbox.error)
            await self._wait_for_news()
        events = []
        while inbox.events and (event := self._take()) is not None:
            events.append(event)
        return events

    def _ask_for_progress(self) -> None:
        """Ask the node for its progress. `_news` returns when the answer arrives."""
        if self._watcher is not None:
            self._watcher.ask_for_progress()

    @property
    def _creation(self) -> int:
        """A number that changes each time that the client asks a node to create this watch."""
        return self._inbox.watch_id

    def _was_resumed(self) -> bool:
        """Return whether the events may have come over more than one stream."""
        return self._inbox.created > 1

    # ---- also for `sync`

    def _take(self) -> WatchEvent | None:
        """Return the next event if it has already arrived, else None. Only one thread may call it.

        Raises as `next`.
        """
        error = self._inbox.error  # check first: by then the last events are in the inbox
        event = self._inbox.take()
        if event is None and error is not None:
            raise _copy_error(error)
        self._refill()
        if event is not None and not self._is_raw:
            refuse_sealed((event.kv, event.prev_kv))
        return event

    async def _arrival(
        self, timeout: float | timedelta | None, waited_s: float = 0.0, confirms: bool = True
    ) -> None:
        """Wait until an event has arrived or the watch has ended. Arguments and errors are those of `next`.

        `waited_s`: how much of the timeout has already passed, if other consumers took the events that came.
        `confirms`: after a timeout, ask the store whether there really is no event. Without it, a timeout
        raises a plain `DeadlineError`.
        """
        timeout_s = None if timeout is None else limits.check_timeout(timeout)
        inbox = self._inbox
        if inbox.events or inbox.error is not None:
            return
        watcher = self._ensure_started()
        self._refill()  # the consumer may have taken everything while this was being set up
        if timeout_s is None:  # each event of an iteration passes here, and a timeout's block is slow
            while not inbox.events and inbox.error is None:
                inbox.news.clear()
                await inbox.news.wait()
            return
        try:
            async with asyncio.timeout(max(0.0, timeout_s - waited_s)):
                while not inbox.events and inbox.error is None:
                    await self._wait_for_news()
        except TimeoutError:
            message = f"no event came within {timeout_s:g} s; {watcher.status_text}"
            if not confirms:
                raise DeadlineError(message) from None
            async with confirming(message):
                await self._catch_up()
            if not inbox.events and inbox.error is None:
                raise without_effects(WaitTimeoutError(message)) from None

    async def _catch_up(self) -> None:
        """Wait until an event has arrived, or the watch has reached the store's latest revision."""
        inbox = self._inbox
        latest = await self._read_revision(inbox.request.key)
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        while not inbox.events and inbox.error is None and not (inbox.created and inbox.revision > latest):
            self._ask_for_progress()
            await asyncio.sleep(progress_pause_s(loop.time() - began_at))

    async def _wait_for_news(self) -> None:
        news = self._inbox.news
        news.clear()
        await news.wait()

    def _ensure_started(self) -> Watcher:
        """Return the watcher that this watch belongs to. The first call begins the watch."""
        if self._closed:
            raise ClosedError("the watch was closed; begin another")
        watcher = self._connect()
        if self._watcher is None:
            watcher.add(self._inbox)
            self._watcher = watcher
        elif self._watcher is not watcher:
            raise FailedPreconditionError(
                "this watch was begun in another process, before a fork; begin another here"
            )
        return watcher

    def _refill(self) -> None:
        if self._watcher is not None and self._inbox.wants_more:
            self._watcher.refill_soon(self._inbox)


def _copy_error(error: RaftstateError) -> RaftstateError:
    """Return a copy of the error, because each raised error has its own traceback."""
    return type(error)(error.message, field=error.field, detail=error.detail)
