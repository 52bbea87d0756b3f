"""The loop behind `sleep`, `receive` and `join`: it ends a wait, or suspends the job's function.

A short wait polls the store. A long one *parks* the job: the job gives up its worker, and its function later
runs again from the start (a *replay*).

The deadline is stored first, so that no later run starts the wait anew. The commit that takes a message also
makes it the wait's result, so no message is taken twice, and none comes after a timeout.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.base import telemetry
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.run.raised import Raised
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.tasks import LINGER_S
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.stored.wait_record import NEVER_MS, Parked, WaitRecord
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

WAITS_MAX = 30
"""The maximum number of a job's concurrent waits. They must fit into one etcd transaction."""
POLL_S = 0.5
"""How often a long wait polls the store while its job keeps a worker."""
_IN_PROCESS_MS, _SHORT_POLL_S = 1_000, 0.05
"""A wait under `_IN_PROCESS_MS` is not worth a replay. It keeps its worker, and polls at this interval."""
_LAST_DAY_MS = 253_402_214_400_000
"""The day of `datetime.max`. A wait until then has no end, and no `datetime` could show a later one."""


class PollResult(NamedTuple):
    """The result of checking whether a wait can end.

    With a `value`, it can, and `change` consumes that value. Without one, `change` has compares that hold
    until there is one. `child`: see `WaitRecord`.
    """

    value: bytes | None
    change: Change = Change()
    child: str | None = None


PollForEnd = Callable[[bool], Awaitable[PollResult]]
"""Checks whether a wait can end. Its argument: whether the wait has just begun."""


async def poll_sleep(is_new: bool) -> PollResult:
    """The poll of a `sleep`. It never finds a value, because only the deadline ends a sleep."""
    return PollResult(None)


async def oldest_message(run: JobRun, topic: str, is_new: bool) -> PollResult:
    """The poll of a `receive`. Return the topic's oldest message, if any, and the change that consumes it."""
    start, end = below(run.keys.message(topic))
    page = await run.rows.store.range(start, end, limit=1, skip_count=True)
    if page.kvs:
        [row] = page.kvs
        return PollResult(row.value, Change((unmoved(row.key, row),), (Delete(row.key),)))
    return PollResult(None, Change((where(start, range_end=end).missing(),)))


async def wait(run: JobRun, new: WaitRecord, poll: PollForEnd, caught: list[Raised]) -> WaitRecord:
    """Within a named call, return a wait that has ended, or suspend the function.

    Args:
        run: the job.
        new: the wait, if it begins now.
        poll: checks whether it can end.
        caught: the errors before the call, which the function has caught.
    """
    name, open_waits = new.name, run.calls.open_waits
    if new.until_ms >= _LAST_DAY_MS:
        new = replace(new, until_ms=NEVER_MS)
    key = run.keys.named("step wait", name)
    row = await run.stored(key)
    if row is None:
        await run.end_replay(name)
    found = _stored_or_new(run, row, new)
    if found.ended_ms:
        if run.calls.replay.was_open(name):
            await run.end_replay(name)
        has_woken_job = run.record.tries == 1 and 0 < run.record.was_due_ms <= found.ended_ms
        return _report_end(run, found) if has_woken_job else found
    if caught and run.calls.tasks.is_shared:
        await asyncio.sleep(LINGER_S)  # a sibling's error may be on its way out of the function
        await run.require_function()
    await run.store_caught(caught)
    parked = await _poll_until_ended_or_long(run, row, new, poll)
    try:
        while isinstance(parked, Parked):
            if len({*open_waits, name} - run.calls.pauses) > WAITS_MAX:
                raise InvalidArgumentError(
                    f"{run.what} has more than {WAITS_MAX} waits at once; wait for one after the other, or"
                    " start children and join them in one wait, as `map` does"
                )
            open_waits[name], now_s = parked, time.monotonic()
            due_s = now_s + (parked.waits[0].until_ms - now_ms()) / 1_000
            if await run.until_quiet(due_s, now_s + POLL_S):
                run.suspend(_merge_waits(open_waits, run.calls.pauses))
            # Another task keeps the job at its worker, so nothing else would wake this one.
            run.polls_in_flight += 1
            try:
                with run.calls.tasks.idle():
                    parked = await _poll_until_ended_or_long(run, await run.rows.store.get(key), new, poll)
            finally:
                run.polls_in_flight -= 1
    finally:
        open_waits.pop(name, None)
    await run.end_replay(name)
    return _report_end(run, parked)


def _merge_waits(named: dict[str, Parked], pauses: set[str]) -> Parked:
    """Return all open waits as one. Of many pauses between attempts, the earliest ones wake the job."""
    waits = [each for name, each in named.items() if name not in pauses]
    timed = sorted((named[name] for name in pauses & named.keys()), key=lambda each: each.waits[0].until_ms)
    waits += timed[: max(1, WAITS_MAX - len(waits))]
    compares = dict.fromkeys(each for parked in waits for each in parked.unchanged)
    return Parked(tuple(each for parked in waits for each in parked.waits), tuple(compares))


def _report_end(run: JobRun, ended: WaitRecord) -> WaitRecord:
    is_late = ended.value is None and ended.kind != "sleep"
    telemetry.report_wait(ended.kind, ended.name, ended.since_ms, ended.ended_ms, is_late, run.record.trace)
    return ended


def _stored_or_new(run: JobRun, row: Row | None, new: WaitRecord) -> WaitRecord:
    if row is None:
        return new
    stored = codec.decode_row(row.value, WaitRecord, f"wait {new.name!r:.80} of {run.what}")
    if stored.kind != new.kind:
        raise FailedPreconditionError(
            f"{run.what} has stored {new.name!r:.80} as a wait of the kind {stored.kind!r}, not {new.kind!r};"
            " give the new wait another name"
        )
    return replace(stored, topic=new.topic)  # a deploy may have changed it, and `poll` uses the new one


async def _poll_until_ended_or_long(
    run: JobRun, row: Row | None, new: WaitRecord, poll: PollForEnd
) -> WaitRecord | Parked:
    """Return the wait once it has ended, or `Parked` if it has so long to go that the job should park.

    `row`: the wait's row; None: it is not stored yet.
    """
    key, now_s = run.keys.named("step wait", new.name), asyncio.get_running_loop().time
    is_new, end_s = row is None, math.inf
    while not (wait := _stored_or_new(run, row, new)).ended_ms:
        not_cancelled = await run.check_cancel(new.name)
        if row is not None:
            await run.cancel_earlier_wait(new.name, row)
        left_ms = wait.until_ms - now_ms()  # before the poll, so that a timeout misses no earlier message
        is_late = left_ms <= 0 or now_s() >= end_s
        found = await poll(is_new)
        await run.require_function()  # a task that was left behind must take no message
        change = Change((unmoved(key, row),), () if row else (run.entry(TimelineRow("wait", new.name)),))
        if found.value is not None or is_late:
            ended = wait.ended(found.value)
            puts = Put(key, msgspec.msgpack.encode(ended)), Put(run.keys.of_run("step waited"), b"")
            if await run.commit(change + found.change + Change((), puts)):
                return ended
            row = await run.rows.store.get(key)
            continue
        if row is None:
            is_stored = await run.commit(change + Change((), (Put(key, msgspec.msgpack.encode(wait)),)))
            if not is_stored or left_ms < _IN_PROCESS_MS:
                row = await run.rows.store.get(key)
                continue
        if left_ms >= _IN_PROCESS_MS:
            not_woken = Change(() if row is None else (unmoved(key, row),))
            unchanged = not_cancelled + not_woken + found.change
            return Parked((replace(wait, child=found.child),), unchanged.compares)
        end_s = min(end_s, now_s() + left_ms / 1_000)
        left_s = end_s - now_s()
        await asyncio.sleep(left_s if poll is poll_sleep else min(_SHORT_POLL_S, left_s))
        await run.require_function()
    return wait
