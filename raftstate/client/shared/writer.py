"""Changes one key for all callers on an event loop, with one write for as many of them as wait.

A caller brings an *edit*: a function from the key's value to the next one. A round applies the waiting
edits in order to the value that this client has last seen, and sends the result with a compare of the key's
revision. If another client was first, the answer has its value, and the next round applies the edits to that.

The value last seen is only a guess. So no caller gets a result or an edit's error before the store has
confirmed the value behind it: by that compare, or by a request that was sent after the call began.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from copy import copy
from typing import Any, TypeVar

import msgspec

import raftstate
from raftstate._util.tasks import mark_error_seen
from raftstate.client.shared.fairness import Fairness
from raftstate.errors import (
    ClockOffsetError,
    ClosedError,
    DeadlineError,
    IndefiniteError,
    InvalidArgumentError,
    RaftstateError,
)
from raftstate.models.base.change import unmoved
from raftstate.models.base.turns import TURN_S
from raftstate.protocol.clocks import announce_refusal
from raftstate.protocol.effects import count_writes
from raftstate.protocol.operations import Get, Put
from raftstate.protocol.types import KeyValue, Timeout, TxnResult

T = TypeVar("T")

Edited = tuple[bytes | None, T]
"""A key's next value, or None to leave it as it is, and the call's result."""
Edit = Callable[[bytes | None], Edited[T] | Coroutine[Any, Any, Edited[T]]]
"""Gets a key's value; None: the key is missing."""

KEYS_REMEMBERED_MAX = 1_024
VALUE_REMEMBERED_BYTES_MAX = 512
_EDITS_S_MAX = 0.02
"""A round takes no further edits after this time. They block the loop, and others may write meanwhile."""
_LATE_S = 0.05
"""A call may outlast its timeout by this much, to learn how its request has ended."""


async def change(
    store: raftstate.AsyncClient | raftstate.AsyncTogether,
    key: bytes,
    edit: Edit[T],
    timeout: Timeout,
    *,
    ttl_s: float = 0,
    may_guess: bool = True,
) -> T:
    """Apply an edit to a key in one step, and return its result. If it raises, it changes nothing.

    Args:
        store: within `together`, the write is a part of its commit.
        key: it keeps its owner.
        edit: may be called several times.
        timeout: seconds for the whole call; None: the client's.
        ttl_s: let the key live this long after a write; 0: it keeps its lease, if it has one.
        may_guess: whether the edit may get a value that this client has seen long ago.

    Raises:
        IndefiniteError: the write was sent, and its outcome is unknown.
        RaftstateError: as a get or a transaction. The edit was not applied.
    """
    if isinstance(store, raftstate.AsyncTogether) and not store._delegates(None):
        row = await store.get(key, timeout=timeout)
        edited = edit(row.value if row else None)
        value, result = edited if isinstance(edited, tuple) else await edited
        if value is not None:
            await store.put(key, value, lease=row.lease if row else 0, timeout=timeout)
        return result
    client = store.outside
    loop = asyncio.get_running_loop()
    timeout_s = client._timeout_s(timeout)
    call = _Call(edit, ttl_s, timeout_s, loop.time() + timeout_s, loop.create_future())
    writer = client._connected().writers.of(client, key, may_guess)
    writer.add(call)
    timer = loop.call_at(call.deadline, writer.time_out, call)
    try:
        outcome = await call.done
    finally:
        timer.cancel()
        writer.remove(call)
        count_writes(int(call.may_have_written))
    if isinstance(outcome.error, ClockOffsetError):
        announce_refusal()  # the writer's task doesn't know whose write it was
    if outcome.error is not None:
        try:
            raise outcome.error
        finally:
            del outcome, call  # they have the error, whose traceback has this frame
    confirmed: T = outcome.result
    return confirmed


class _Outcome(msgspec.Struct):
    value: bytes | None = None
    result: Any = None
    error: BaseException | None = None


class _Call(msgspec.Struct, eq=False):
    edit: Edit[Any]
    ttl_s: float
    timeout_s: float
    deadline: float
    done: asyncio.Future[_Outcome]
    context: Context = msgspec.field(default_factory=copy_context)
    number: int = 0
    """Its place among the calls of its writer."""
    is_alone: bool = False
    """Whether it needs a round of its own, because the store has refused a value that it may have made."""
    may_have_written: bool = False
    editing: asyncio.Task[Edited[Any]] | None = None
    """The last run of an edit that is a coroutine."""
    edited: bytes | None = None
    """The value that this run has got."""
    is_slow: bool = False
    """Whether the last run that has ended took longer than a turn. Then nobody waits for the next one."""

    @property
    def is_ready(self) -> bool:
        """Whether it waits for a round, and not for its own slow edit."""
        return not self.done.done() and (self.editing is None or self.editing.done())

    def end(self, outcome: _Outcome) -> None:
        if not self.done.done():
            self.done.set_result(outcome)

    async def apply(self, value: bytes | None, until: float, wake: Callable[[], object]) -> _Outcome | None:
        """Return what the edit makes of a value; None: it is not done by `until`, and calls `wake` later."""
        if self.editing is None or self.edited != value:
            try:
                edited = self.context.run(self.edit, value)
            except (KeyboardInterrupt, SystemExit):
                raise
            except BaseException as error:  # noqa: BLE001 - its caller raises it
                return _Outcome(error=error)
            if isinstance(edited, tuple):
                return _Outcome(*edited)
            now = asyncio.get_running_loop().time
            began = now()

            def note_end(_: object) -> None:
                self.is_slow = now() - began >= TURN_S
                wake()

            self.editing = asyncio.create_task(edited, context=self.context)
            self.edited = value
            self.editing.add_done_callback(mark_error_seen)
            self.editing.add_done_callback(note_end)
            await asyncio.wait([self.editing], timeout=0 if self.is_slow else until - began)
        if not self.editing.done():
            return None
        failure = asyncio.CancelledError() if self.editing.cancelled() else self.editing.exception()
        return _Outcome(*self.editing.result()) if failure is None else _Outcome(error=failure)


class _Seen(msgspec.Struct):
    """What a client knows of a key. `row` counts only while `is_known`; None: the key is missing."""

    fairness: Fairness
    row: KeyValue | None = None
    is_known: bool = False


class Writers:
    """The writers of a client on one event loop, and what the last ones have seen."""

    def __init__(self) -> None:
        self._running: dict[bytes, Writer] = {}
        self._seen: dict[bytes, _Seen] = {}
        """The least recently used comes first."""

    def of(self, client: raftstate.AsyncClient, key: bytes, may_guess: bool) -> Writer:
        """Return the writer of a key. It must get a call at once."""
        writer = self._running.get(key)
        if writer is None:
            seen = self._seen.pop(key, None) or _Seen(Fairness(key))
            seen.is_known &= may_guess
            writer = Writer(client, key, seen, lambda: self._remember(key, seen))
            self._running[key] = writer
        return writer

    def _remember(self, key: bytes, seen: _Seen) -> None:
        del self._running[key]
        if seen.row is not None and len(seen.row.value) > VALUE_REMEMBERED_BYTES_MAX:
            seen.row = None
            seen.is_known = False
        self._seen[key] = seen
        if len(self._seen) > KEYS_REMEMBERED_MAX:
            del self._seen[next(iter(self._seen))]

    def forget(self) -> None:
        """Drop all guesses. After a store has lost commits, a revision may stand for another value."""
        for seen in [*self._seen.values(), *(writer._seen for writer in [*self._running.values()])]:
            seen.is_known = False


class Writer:
    """Runs the rounds of one key while it has calls. `on_end`: is called when it takes no more.

    It has a task of its own, so that a cancelled caller doesn't take the others' write along.
    """

    def __init__(
        self, client: raftstate.AsyncClient, key: bytes, seen: _Seen, on_end: Callable[[], None]
    ) -> None:
        self._client = client
        self._key = key
        self._seen = seen
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._calls: dict[_Call, None] = {}
        self._count = 0
        self._fresh_count = 0
        """The row was current at some time after the first so many calls had begun."""
        self._asking: Collection[_Call] = ()
        """The calls that the request under way is for."""
        self._asking_until = 0.0
        self._changed = asyncio.Event()
        # A caller's context would count the others' writes as its own, and may shorten their timeouts.
        task = Context().run(client._spawn, self._run(), "raftstate-writer")
        task.add_done_callback(self._end_abruptly)

    def add(self, call: _Call) -> None:
        """Let a call take part in the next rounds."""
        self._count += 1
        call.number = self._count
        self._calls[call] = None
        self._changed.set()

    def remove(self, call: _Call) -> None:
        """Take out a call whose caller has left."""
        del self._calls[call]
        if call.editing is not None:
            call.editing.cancel()
        self._changed.set()

    def time_out(self, call: _Call) -> None:
        """End a call, unless its request is about to end by itself."""
        if call in self._asking and self._asking_until < call.deadline + _LATE_S:
            return
        what = f"the change of {self._key!r:.200} was not done within {call.timeout_s:g} s"
        if call.may_have_written:
            call.end(_Outcome(error=IndefiniteError(f"{what}; it was sent, and its outcome is unknown")))
        else:
            why = "the store is slow or out of reach, or other changes of the key took that time"
            call.end(_Outcome(error=DeadlineError(f"{what}, and was not applied: {why}")))

    async def _run(self) -> None:
        while self._calls or not self._count:  # an eager task begins before the first call is added
            if any(call.is_ready for call in self._calls):
                if await self._seen.fairness.wait(self._client):
                    self._seen.is_known = False
                await (self._round() if self._seen.is_known else self._read())
                await asyncio.sleep(0)  # callers that have got their results bring their next edits
            else:
                self._changed.clear()
                await self._changed.wait()
        self._seen.fairness.stop(self._client)
        self._on_end()

    def _end_abruptly(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._seen.is_known = False
            self._on_end()
            for call in self._calls:
                error: BaseException | None = None if task.cancelled() else task.exception()
                if call.may_have_written:
                    error = IndefiniteError("the client was closed, and the outcome of its write is unknown")
                call.end(_Outcome(error=error or ClosedError("the client was closed")))

    async def _read(self) -> None:
        calls = {call for call in self._calls if call.is_ready}
        if calls:
            with self._request(calls) as timeout_s:
                self._seen.row = await self._client.get(self._key, timeout=timeout_s)

    async def _round(self) -> None:
        row = self._seen.row
        value = row.value if row else None
        outcomes: dict[_Call, _Outcome] = {}
        began = self._loop.time()
        turn_end = began + TURN_S  # for all edits together, or many slow ones would keep any from its write
        for call in [*self._calls]:
            if outcomes and (call.is_alone or self._loop.time() > began + _EDITS_S_MAX):
                break
            outcome = await call.apply(value, turn_end, self._changed.set) if call.is_ready else None
            if outcome is not None:
                outcomes[call] = outcome
                value = value if outcome.value is None else outcome.value
                if call.is_alone:
                    break
        writing = [call for call, outcome in outcomes.items() if outcome.value is not None]
        if writing:
            assert value is not None
            is_confirmed = await self._write(value, writing)
        for call, outcome in outcomes.items():
            if is_confirmed if writing else call.number <= self._fresh_count:
                call.end(outcome)
            elif not writing:
                self._seen.is_known = False

    async def _write(self, value: bytes, calls: list[_Call]) -> bool:
        """Return whether the value was written. If so, the row that the round began with was current."""
        client = self._client
        key = self._key
        row = self._seen.row
        ttl_s = max(call.ttl_s for call in calls)
        lease = row.lease if row else 0

        async def send(lease_id: int, timeout: Timeout) -> TxnResult:
            nonlocal lease
            if any(call.done.done() for call in calls):
                raise _WithdrawnError
            lease = lease_id
            for call in calls:
                call.may_have_written = True
            txn = client.txn().when(unmoved(key, row)).then(Put(key, value, lease=lease))
            return await txn.otherwise(Get(key)).commit(timeout=timeout)

        with self._request({*calls}) as timeout_s:
            began = self._loop.time()
            done = await (
                client._expiring.put(client, send, ttl_s, timeout_s) if ttl_s else send(lease, timeout_s)
            )
            if done.succeeded:
                created, version = (row.create_revision, row.version + 1) if row else (done.revision, 1)
                self._seen.row = KeyValue(key, value, created, done.revision, version, lease)
                self._seen.fairness.note(began, version, has_won=True)
                self._asking = ()  # they have their results, even if these come late
                return True
            [found] = done.responses
            self._seen.row = found if isinstance(found, KeyValue) else None
            self._seen.fairness.note(began, self._seen.row.version if self._seen.row else 0, has_won=False)
            for call in calls:
                call.may_have_written = False
        return False

    @contextmanager
    def _request(self, calls: set[_Call]) -> Iterator[float]:
        """Return the block around a request that learns the row. It gets the longest timeout of these calls,
        and they get its error.
        """
        count = self._count
        self._asking = calls
        self._asking_until = max(call.deadline for call in calls)
        try:
            yield max(0.001, self._asking_until - self._loop.time())
        except _WithdrawnError:
            for call in calls:
                call.may_have_written = False
        except RaftstateError as error:
            self._seen.is_known = False
            is_of_one = isinstance(error, InvalidArgumentError) and any(
                call.may_have_written for call in calls
            )
            for call in calls:
                call.may_have_written &= not error.definite
                if is_of_one and len(calls) > 1:
                    call.is_alone = True
                else:
                    call.end(_Outcome(error=copy(error)))
        else:
            self._seen.is_known = True
            self._fresh_count = count
        late, self._asking = self._asking, ()
        for call in late:
            if call.deadline <= self._loop.time():
                self.time_out(call)


class _WithdrawnError(Exception):
    """A caller has left since its edit was applied, so the round's value must not be sent."""
