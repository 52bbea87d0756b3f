"""The parent's side of child jobs: `start` adds them, and `join` waits for their outcomes.

`stored.parents` has the children's side.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError, JobFailedError, WaitTimeoutError
from raftstate.models.base import telemetry
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.steps import JobSteps
from raftstate.models.queue.run.waits import PollResult, wait
from raftstate.models.queue.stored import adding
from raftstate.models.queue.stored.failures import exception_of
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.stored.wait_record import ChildOutcome, JobLink, Parent, WaitRecord
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Put

_READ_ALONE_MAX = 16
"""Up to this many outcomes are read with one request each. More are read with a range scan."""
_STARTED_AT_ONCE, _BATCH_BYTES_MAX = 12, 500_000
"""Limits on the children of one commit. Each takes up to eight operations; etcd allows 126, and 1.5 MB."""


class Child(NamedTuple):
    """A child: the name under which its parent starts it, its queue, its record and its encoded data."""

    name: str
    queue: str
    record: JobRecord
    data: bytes


async def start(steps: JobSteps, name: str, children: list[Child], *, is_joined: bool = False) -> list[Child]:
    """Add the children of one call and one queue, except those that an earlier run has. Return them as added.

    `is_joined`: the call goes on with a `join` under the same name.
    """
    run, started = steps.run, dict[str, Child]()
    children = [each._replace(record=_as_child(run, each)) for each in children]

    async def is_missing(child: Child) -> bool:
        if (row := await run.stored(run.keys.named("step child", child.name))) is not None:
            link = link_in(row)
            started[child.name] = child._replace(queue=link.queue, record=replace(child.record, id=link.id))
        return row is None

    with steps.named_call(name, "child"):
        await run.replay(name, tuple(each.name for each in children) if is_joined else ())
        missing = deque([each for each in children if await is_missing(each)])
        if missing:
            await steps.check_order(name)
            run.calls.order.note_children(name, [each.name for each in missing])
        while missing:
            batch = _take_batch(missing)
            if added := await _add(run, name, batch):
                started |= {each.name: each for each in added}
            else:
                missing.extendleft(reversed([each for each in batch if await is_missing(each)]))
    if is_joined:
        steps.forget_step(name)
    return [started[each.name] for each in children]


def _as_child(run: JobRun, child: Child) -> JobRecord:
    job = run.record
    parent = Parent(run.queue_name, job.id, job.generation, child.name)
    # A child inherits its parent's owner. `forget` only deletes an encryption key, so it could not notify a
    # parent with a different owner.
    return replace(
        child.record, parent=parent, owner=job.owner, owner_hash=job.owner_hash, owner_key_id=job.owner_key_id
    )


def _take_batch(missing: deque[Child]) -> list[Child]:
    """Remove and return the next children that can share a commit. Those of one group can't."""
    batch = [missing.popleft()]
    while missing and len(batch) < _STARTED_AT_ONCE:
        group, size = missing[0].record.group, sum(len(each.data) for each in (*batch, missing[0]))
        shares_group = group is not None and any(other.record.group == group for other in batch)
        if size > _BATCH_BYTES_MAX or shares_group:
            break
        batch.append(missing.popleft())
    return batch


async def _add(run: JobRun, name: str, batch: list[Child]) -> list[Child]:
    """Add children in one commit, and return them. Return nothing if that was refused."""
    rows, added = run.rows.of_queue(batch[0].queue), []
    await run.end_replay(name)
    if not run.calls.steps.is_in_step():
        await run.require_function()
    change = await run.check_cancel(name)
    await _refuse_held_group(run, rows, batch[0].record)
    with telemetry.trace_add(batch[0].queue, batch[0].record.id):
        for each in batch:
            child = adding.with_trace(await adding.restrict(rows, each.record, None), run.record.trace)
            key, link = run.keys.named("step child", each.name), JobLink(each.queue, child.id, each.name)
            puts = (
                Put(key, msgspec.msgpack.encode(link)),
                run.entry(TimelineRow("child", each.name, child=link)),
            )
            change += await rows.prepare(None, child) + rows.put_data(child, each.data)
            change += Change((unmoved(key, None),), puts)
            added.append(each._replace(record=child))
        if await run.commit(change + rows.same_limits):
            return added
    await rows.read_limits()
    return []


async def _refuse_held_group(run: JobRun, rows: JobRows, child: JobRecord) -> None:
    """Raise InvalidArgumentError if an unfinished ancestor holds the child's group, which would deadlock."""
    ancestor: JobRecord | None = run.record
    queue = run.rows.name
    while child.group is not None and ancestor is not None:
        if (queue, ancestor.group) == (rows.name, child.group) and ancestor.is_under_way:
            raise InvalidArgumentError(
                f"job {ancestor.id!r:.80} holds the group {child.group!r:.80} while it waits, so its child"
                " could never run; give the child another group",
                field="group",
            )
        if ancestor.parent is None:
            return
        queue = ancestor.parent.queue
        ancestor = await rows.of_queue(queue).get(ancestor.parent.id)


async def join(
    steps: JobSteps, new: WaitRecord, children: Sequence[JobRecord], first: bool
) -> list[tuple[int, bytes]]:
    """Return the index and the encoded result of all children, or of the first; see `AsyncJob.join`."""
    run = steps.run
    names = tuple(_name_of(run, child) for child in children)
    if first and not names:
        raise InvalidArgumentError("first=True needs at least one child", field="children")
    outcomes: dict[str, Row] = {}
    poll = partial(_poll_first if first else _poll_all, run, names, outcomes)
    with steps.named_call(new.name, "wait"):
        caught = run.caught
        run.calls.order.note_join(new.name, names)
        await run.replay(new.name, names)
        while (ended := await wait(run, new, poll, caught)).value is not None:
            winner = codec.decode(ended.value)
            wanted = names if winner is None else (winner,)
            await _read_outcomes(run, wanted, outcomes)
            if all(name in outcomes for name in wanted):
                break
            # A child was retried since an earlier run has completed this join. So the wait begins again.
            await run.write(Put(run.keys.named("step wait", new.name), msgspec.msgpack.encode(new)))
    try:
        if ended.value is None:
            raise WaitTimeoutError(f"the children of {run.what} have not ended in time for {new.name!r:.80}")
        results = [_result(run, name, outcomes[name]) for name in wanted]
    except Exception as error:
        run.note_error(new.name, error, names)  # the child may be retried, and end in another way
        raise
    first_index = names.index(winner) if winner in names else 0
    return list(enumerate(results, first_index))


def _name_of(run: JobRun, child: JobRecord) -> str:
    job, parent = run.record, child.parent
    if parent is None or parent != Parent(str(run.rows.name), job.id, job.generation, parent.name):
        raise InvalidArgumentError(
            f"job {child.id!r:.80} is no child of {run.what}; join what `start` has returned",
            field="children",
        )
    return parent.name


async def _read_outcomes(run: JobRun, names: Sequence[str], outcomes: dict[str, Row]) -> None:
    """Add the outcomes of those children that have ended."""
    keys = {run.keys.named("step outcome", name): name for name in names if name not in outcomes}
    ahead, store = await run.read_ahead(), run.rows.store
    rows: list[Row | None] = [ahead[key] for key in keys if key in ahead]
    missing = [key for key in keys if key not in ahead]
    if len(missing) <= _READ_ALONE_MAX:
        rows += await asyncio.gather(*map(store.get, missing))
    else:
        rows += [row async for row in scan(store, *below(run.keys.of_run("step outcome")))]
    outcomes |= {keys[row.key]: row for row in rows if row is not None and row.key in keys}


async def _poll_all(run: JobRun, names: Sequence[str], outcomes: dict[str, Row], is_new: bool) -> PollResult:
    """Check whether all children have ended. If not, choose one to park on.

    Parking on one child means that the ends of the others neither wake the job nor contend for a counter. The
    last child usually ends last. If not, a random one halves the rest on average, whatever their order.
    """
    await _read_outcomes(run, names, outcomes)
    if not (pending := [name for name in names if name not in outcomes]):
        return PollResult(codec.encode(None))
    child = pending[-1] if is_new else random.choice(pending)
    return PollResult(None, Change((unmoved(run.keys.named("step outcome", child), None),)), child)


async def _poll_first(
    run: JobRun, names: Sequence[str], outcomes: dict[str, Row], is_new: bool
) -> PollResult:
    key = run.keys.of_run("step outcomes")
    same = Change((unmoved(key, await run.rows.store.get(key)),))
    await _read_outcomes(run, names, outcomes)
    if not outcomes:
        return PollResult(None, same)
    return PollResult(codec.encode(min(outcomes, key=lambda name: outcomes[name].create_revision)))


def _result(run: JobRun, name: str, row: Row) -> bytes:
    what = f"child {name!r:.80} of {run.what}"
    outcome = codec.decode_row(row.value, ChildOutcome, f"the end of {what}")
    if outcome.status == "done":
        return outcome.result
    if outcome.status == "dead" and outcome.failure is not None:
        raise exception_of(outcome.failure, what)
    raise JobFailedError(f"{what} was {outcome.status}")
