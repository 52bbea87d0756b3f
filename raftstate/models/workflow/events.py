"""The events of a workflow, in order, kept in a log.

    ("workflow events", name, ...)    see `log`
    ("workflow", name, "events")      a mark, so that a workflow with only events is listed

A fork shares the events from before its checkpoint.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable, Sequence
from contextlib import aclosing
from datetime import datetime
from functools import partial
from typing import Any, Protocol, Required, TypedDict, TypeVar

import msgspec

from raftstate._util.sync_wrapper import SyncWrapper, blocking, opening
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError, PermissionDeniedError
from raftstate.models.base.arguments import check_whole
from raftstate.models.base.change import Change, commit
from raftstate.models.base.filters import Period
from raftstate.models.base.follow import AsyncFollower, Follower
from raftstate.models.base.log.append_result import AppendResult
from raftstate.models.base.log.follow import follow_log
from raftstate.models.base.log.log import Append, Log, LogEntry
from raftstate.models.base.log.rows import OPEN, LogHead
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec import codec
from raftstate.models.codec.codec import encode_row
from raftstate.models.codec.datetimes import real_datetime
from raftstate.models.workflow.owner import WorkflowOwner
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put

T = TypeVar("T")

PAGE = 100


class Event(AppendResult, frozen=True):
    """An event of a workflow.

    Attributes:
        id: unique within the workflow.
        position: 1 for the first event.
        type: the kind of event, chosen by the program.
        data: plain data.
        at: the time on the writer's clock.
        causation_id: the id of its cause, or None.
        correlation_id: the id of the larger operation that it belongs to, or None.
    """

    id: str
    position: int
    type: str
    data: Any
    at: datetime
    causation_id: str | None = None
    correlation_id: str | None = None


class NewEvent(TypedDict, total=False):
    """An event to be stored: the arguments of `AsyncEvents.append`."""

    type: Required[str]
    data: object
    id: str | None
    causation_id: str | None
    correlation_id: str | None


class _Row(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A stored event. `kind`: `Event.type`. `at`: a datetime, see `checkpoints.CheckpointRecord`."""

    kind: str
    data: bytes
    at: Any
    causation_id: str | None
    correlation_id: str | None


class Expiry(Protocol):
    """The calls of `WorkflowExpiry` that events need. Its module imports this one."""

    owner: WorkflowOwner

    async def before_write(self, timeout: Timeout, /) -> object:
        """Delete the workflow if it has expired, so that a write begins a new one."""

    async def has_expired(self, timeout: Timeout, /) -> bool:
        """Return whether the workflow has expired."""


class AsyncEvents:
    """The events of a workflow; see `AsyncWorkflow.events`."""

    def __init__(self, rows: CheckpointRows, now: Callable[[], datetime], expiry: Expiry) -> None:
        self._expiry = expiry
        self._rows = rows
        self._now = now
        self._mark_key = pack((*rows.prefix, "events"))
        prefix = ("workflow events", rows.prefix[1])
        self.interval = prefix_range(prefix)
        """[start, end) of the log's keys. Each new event writes in this interval."""
        self._log = Log(
            rows.store,
            prefix,
            what=f"the events of workflow {rows.workflow!r}",
            unit="event",
        )

    async def append(
        self,
        type: str,
        data: object = None,
        *,
        id: str | None = None,
        causation_id: str | None = None,
        correlation_id: str | None = None,
        timeout: Timeout = None,
    ) -> Event:
        """Add an event at the end. When this returns, it is on disk; in a cluster, on a majority.

        Args:
            type: the kind of event.
            data: plain data; see "Plain data" in the manual.
            id: the event's id. If an event with this id exists, nothing is stored, and that event is
                returned, with `new` False. None: a new id.
            causation_id: the id of its cause, for readers.
            correlation_id: the id of the larger operation that it belongs to, for readers.
            timeout: seconds for each request to the store.

        Raises:
            ConflictError: the claim on the workflow has ended.
            InvalidArgumentError: the event contains something that can't be saved.
        """
        event: NewEvent = {
            "type": type,
            "data": data,
            "id": id,
            "causation_id": causation_id,
            "correlation_id": correlation_id,
        }
        items = [self._encode(event)]
        await self._expiry.before_write(timeout)
        [entry] = await self._log.append(items, extra=self._mark_if_first, timeout=timeout)
        if not entry.is_new:  # no commit has compared the owner
            await self._expiry.owner.check(timeout)
        return self._event(entry)._noted(entry.is_new)

    def _encode(self, event: NewEvent) -> tuple[str | None, bytes]:
        """Encode an event for `_prepare_append`. Raises InvalidArgumentError."""
        if unknown := [name for name in event if name not in NewEvent.__annotations__]:
            raise InvalidArgumentError(
                f"an event has no {unknown[0]!r:.80}; it has {', '.join(NewEvent.__annotations__)}",
                field="events",
            )
        for field in ("type", "causation_id", "correlation_id"):
            value = event.get(field)
            if not isinstance(value, str) and (value is not None or field == "type"):
                raise InvalidArgumentError(f"{field} must be a str, got {value!r:.80}", field=field)
        row = _Row(
            event["type"],
            codec.encode(event.get("data"), "data"),
            real_datetime(self._now()),
            event.get("causation_id"),
            event.get("correlation_id"),
        )
        return event.get("id"), encode_row(row)

    async def _prepare_append(self, items: Sequence[tuple[str | None, bytes]], timeout: Timeout) -> Change:
        """Return the change that adds events at the end, to be combined with others in one transaction."""
        append = await self._log.prepare_append(items, timeout=timeout)
        return append.change + await self._mark_if_first(append)

    async def list(
        self,
        *,
        after: int = 0,
        before: int | None = None,
        limit: int = PAGE,
        type: str | None = None,
        correlation_id: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        timeout: Timeout = None,
    ) -> list[Event]:
        """Return up to `limit` events between two positions, in order: the first ones after `after`, or with
        `before`, the last ones before that.

        `type`, `correlation_id`: only events with these; the others are read, too. `since`, `until`: only
        events from that moment on, and before that one. These are found by a binary search, which assumes
        that the writers' clocks never went back.
        """
        check_whole(after, "after", 0)
        check_whole(limit, "limit", 1)
        period = Period(since, until).checked()
        filters = {"type": type, "correlation_id": correlation_id}
        wanted = {field: value for field, value in filters.items() if value is not None}
        for field, value in wanted.items():
            if not isinstance(value, str):
                raise InvalidArgumentError(f"{field} must be a str, got {value!r:.80}", field=field)
        if await self._expiry.has_expired(timeout):
            return []
        if period.is_open and not wanted:
            page = await self._log.page(after=after, before=before, limit=limit, timeout=timeout)
            return [self._event(entry) for entry in page]

        def matches(event: Event) -> bool:
            return period.has(event.at) and all(getattr(event, each) == wanted[each] for each in wanted)

        while (head := await self._log.head(timeout=timeout)) is not None:
            end = head.length + 1 if before is None else min(before, head.length + 1)
            positions = range(max(after + 1, head.first), end)
            try:
                if since is not None:
                    positions = positions[await self._count_before(head, positions, since, timeout) :]
                if until is not None:
                    positions = positions[: await self._count_before(head, positions, until, timeout)]
                if before is not None:
                    positions = positions[::-1]
                return await self._filter(head, positions, matches, limit, timeout)
            except ConflictError:
                continue  # the events were deleted meanwhile
        return []

    def follow(self, *, after: str | int | None = None) -> AsyncFollower:
        """Return the events in order, and then each new one as it is stored.

        The kinds of updates: "event" with an `Event`, and "deleted".

        Args:
            after: the id of the last update that you have, or an event's position; None: from the beginning.
        """
        has_expired = partial(self._expiry.has_expired, None)
        return follow_log(
            self._rows.store, self._log, after, "event", self._event, has_expired, self._expiry.owner.given
        )

    async def _count_before(self, head: LogHead, positions: range, moment: datetime, timeout: Timeout) -> int:
        """Return how many of the events at these positions were before a moment."""
        low = 0
        high = len(positions)
        while low < high:
            middle = (low + high) // 2
            [entry] = await self._log.read(head, positions[middle], positions[middle], timeout)
            if self._event(entry).at < moment:
                low = middle + 1
            else:
                high = middle
        return low

    async def _filter(
        self,
        head: LogHead,
        positions: range,
        matches: Callable[[Event], bool],
        limit: int,
        timeout: Timeout,
    ) -> builtins.list[Event]:
        """Return the first `limit` matching events, in the log's order. `positions` may run backwards."""
        found: builtins.list[Event] = []
        while positions and len(found) < limit:
            part = positions[:PAGE]
            positions = positions[PAGE:]
            page = await self._log.read(head, min(part), max(part), timeout)
            found += filter(matches, map(self._event, page[:: part.step]))
        return found[:limit][:: positions.step]

    async def _last_revision(self) -> int:
        """Return the revision that has stored the last event; 0: there is none, or this user can't tell."""
        try:
            page = await self._log.page(before=OPEN, limit=1) if await self._exist(None) else []
        except (PermissionDeniedError, DataLossError):  # then the program can't go on from them, either
            return 0
        return page[0].created if page else 0

    async def _last_at(self) -> datetime | None:
        """Return the time of the last event; None: there is none."""
        page = await self._log.page(before=OPEN, limit=1) if await self._exist(None) else []
        return self._event(page[0]).at if page else None

    async def replay(
        self,
        reducer: Callable[[T, Event], T],
        state: T,
        *,
        upto: int | None = None,
        timeout: Timeout = None,
    ) -> T:
        """Rebuild a state from the events, in order.

        Args:
            reducer: takes a state and an event, and returns the next state.
            state: the state before the first event.
            upto: the position of the last event to include; None: all events.
            timeout: seconds for each request to the store.
        """
        position = 0
        while page := await self.list(after=position, timeout=timeout):
            for event in page:
                if upto is not None and event.position > upto:
                    return state
                state = reducer(state, event)
            position = page[-1].position
        return state

    async def _share(self, fork: AsyncEvents, revision: int, timeout: Timeout) -> None:
        """Let a new workflow begin with the events up to this revision of the store."""
        async with aclosing(self._log.backwards(timeout=timeout)) as entries:
            async for entry in entries:
                if entry.created <= revision:
                    break
            else:
                return

        async def prepare() -> Change:
            return await self._log.prepare_fork(fork._log, entry.position, timeout=timeout) + fork._put_mark()

        await commit(fork._rows.store, prepare, timeout=timeout)

    async def _delete(self, timeout: Timeout, only_of: WorkflowOwner | None = None) -> None:
        """Delete all events, except those that a fork shares. `only_of`: leave those of another owner."""

        async def prepare() -> Change:
            change = await self._prepare_delete(timeout)  # first, so that it guards the read below
            if change.operations and only_of is not None and await only_of.is_anothers(timeout):
                return Change()
            return change

        await commit(self._rows.store, prepare, timeout=timeout)
        await self._clean(timeout)

    async def _prepare_delete(self, timeout: Timeout) -> Change:
        """Return the change that ends the log. After it is done, call `_clean` to delete the events."""
        return await self._log.prepare_delete(timeout=timeout)

    async def _clean(self, timeout: Timeout) -> None:
        """Delete the events of a log that has ended. Newer events stay."""
        await self._log.clean(timeout=timeout)

    async def _exist(self, timeout: Timeout) -> bool:
        """Return whether the workflow is marked as having events."""
        return await self._rows.store.get(self._mark_key, timeout=timeout) is not None

    def _missing(self) -> Any:
        """Return a compare that holds while there are no events."""
        return where(self._mark_key).missing()

    async def _mark_if_first(self, append: Append) -> Change:
        return self._put_mark() if append.begins else Change()

    def _put_mark(self) -> Change:
        name = encode_row([1, self._rows.workflow])
        return Change((), (Put(self._mark_key, name),))

    def _event(self, entry: LogEntry) -> Event:
        what = f"event {entry.position} of workflow {self._rows.workflow!r}"
        row = codec.decode_row(entry.data, _Row, what)
        data = codec.decode(row.data)
        return Event(entry.id, entry.position, row.kind, data, row.at, row.causation_id, row.correlation_id)


class Events(SyncWrapper[AsyncEvents]):
    """A workflow's events, for threads; see `AsyncEvents`."""

    append = blocking(AsyncEvents.append)
    list = blocking(AsyncEvents.list)
    follow = opening(AsyncEvents.follow, Follower)

    def replay(
        self,
        reducer: Callable[[T, Event], T],
        state: T,
        *,
        upto: int | None = None,
        timeout: Timeout = None,
    ) -> T:
        """Rebuild a state from the events; see `AsyncEvents.replay`."""
        position = 0
        while page := self.list(after=position, timeout=timeout):
            for event in page:
                if upto is not None and event.position > upto:
                    return state
                state = reducer(state, event)
            position = page[-1].position
        return state
