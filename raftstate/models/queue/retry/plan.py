"""Chooses the calls that `retry(from_step=)` drops, and builds the `RetryPlan`.

Dropping a call deletes its result, so that it runs again. A *join* is a wait for children.
"""

from __future__ import annotations

from difflib import get_close_matches
from typing import NamedTuple

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.base.tuples import unpack
from raftstate.models.queue.retry.remedy import remedy_for
from raftstate.models.queue.stored.parents import link_in, outcome_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import JobLink
from raftstate.models.queue.timeline.history import NAMES_SHOWN, NEVER, Call, History, Moment, format_names


class RetryPlan(msgspec.Struct, frozen=True):
    """What a retry will do; see `AsyncJob.retry_plan`. Names are in the order in which the calls began.

    Attributes:
        from_step: the name that was given.
        again: the steps, waits and children that run again.
        kept: those whose results stay.
        cancelled_children: the dropped children that still run.
        retried_children: the dead children that the job has died of. They are retried with it.
        dropped_messages: how many unread messages go, because they were meant for a dropped `receive`.
        obstacles: sentences that say why the retry may not have the effect that you want.
    """

    from_step: str | None
    again: tuple[str, ...]
    kept: tuple[str, ...]
    cancelled_children: tuple[JobLink, ...]
    retried_children: tuple[JobLink, ...]
    dropped_messages: int
    obstacles: tuple[str, ...]


class Drop(NamedTuple):
    """The calls that a retry from a step drops. `after`: when that step ended."""

    calls: list[Call]
    after: Moment

    @property
    def children(self) -> list[JobLink]:
        """The children among the calls."""
        entries = (written.entry for call in self.calls for written in call.written)
        return [entry.child for entry in entries if entry.child is not None]

    @property
    def has_cancel(self) -> bool:
        """Whether one of the calls has raised the job's cancel."""
        return any(call.last("cancel") for call in self.calls)

    async def reopened_topics(self, rows: JobRows, job: JobRecord, timeout: Timeout) -> list[str]:
        """Return the topics whose unread messages and ids go with these waits.

        Those of `send_or_add` are left out: the job must read each of their messages, and only once.
        `dropping` returns the ones that it had taken.
        """
        keys = rows.keys_of(job)
        topics = sorted({call.wait.topic for call in self.calls if call.wait and call.wait.topic is not None})
        return [
            each for each in topics if await rows.store.get(keys.next_data(each), timeout=timeout) is None
        ]

    async def unread(self, rows: JobRows, job: JobRecord, timeout: Timeout) -> list[tuple[str, Row]]:
        """Return the messages of these topics that the job has not read, each with its topic."""
        return [
            (topic, row)
            for topic in await self.reopened_topics(rows, job, timeout)
            async for row in scan(rows.store, *below(rows.keys_of(job).message(topic)), timeout=timeout)
        ]


def drop_from(history: History, name: str, what: str) -> Drop:
    """Return the calls that a retry from `name` drops. `what`: the job's name in messages.

    The *targets* are the named call, with its joins if it is a child, or all children of the named `map`.
    A retry drops the targets, the calls nested in them, the steps that enclose them, and the calls that began
    after the first target ended.

    Raises:
        InvalidArgumentError: the job has no call with that name.
    """
    calls = history.in_order()
    exact = history.get(name)
    named = [call for call in calls if call is exact or call.map_name == name]
    if not named:
        raise InvalidArgumentError(_unknown_call_message(name, calls, what), field="from_step")
    if exact is not None and exact.last("child") is not None:
        named += joins_of(exact, history)
    after = min(map(history.end_of, named), default=NEVER)
    # The steps around a named one must run again to reach it. Their earlier inner steps stay.
    enclosing = {outer for call in named for outer in history.outer_steps(call)}
    targets = set(named)

    def is_dropped(call: Call) -> bool:
        if call in enclosing:
            return True
        # A nested call is dropped or kept with its outermost step. Steps that merely enclose a target don't
        # count for this.
        outer = [step for step in history.outer_steps(call) if step not in enclosing or step in targets]
        ancestry = [call, *outer]
        return not targets.isdisjoint(ancestry) or history.began_after(ancestry[-1], after)

    return Drop(list(filter(is_dropped, calls)), after)


def joins_of(child: Call, history: History) -> list[Call]:
    """Return the joins that may have waited for a child.

    If a join has the name of the child or its `map`, return only that one. Otherwise return the later joins
    that list the child, and those that recorded no list and started no child of their own.
    """
    for name in filter(None, (child.name, child.map_name)):
        if (join := history.get(name)) is not None and join.is_join:
            return [join]
    found = []
    for call in history.calls.values():
        begun = call.last("wait")
        if begun is not None and begun.moment > child.began:
            joined = begun.entry.joined
            may_have_joined = joined is None and call.is_join and call.last("child") is None
            if may_have_joined or child.name in (joined or ()):
                found.append(call)
    return found


def _unknown_call_message(name: str, calls: list[Call], what: str) -> str:
    names = [call.name for call in calls]
    near = get_close_matches(name[:200], names, NAMES_SHOWN)
    hint = f"did you mean {format_names(near)}?" if near else f"it has {format_names(names) or 'none'}"
    return f"{what} has no step, wait or child {name!r:.80}; {hint}"


async def plan_for(
    rows: JobRows, job: JobRecord, history: History, from_step: str | None, drop: Drop, timeout: Timeout
) -> RetryPlan:
    """Build the `RetryPlan` for a job. Nothing is written."""
    dropped = {call.name for call in drop.calls}
    remedy = await remedy_for(rows, job, timeout, dropped)
    span = below(rows.keys_of(job).of_run(StepRow.CHILD_OUTCOME))
    outcomes = scan(rows.store, *span, timeout=timeout)
    # `child_statuses` and `caught` are looked up by `Call.key_name`, a call's name as it appears in keys.
    child_statuses = {unpack(row.key)[-1]: outcome_in(row).status async for row in outcomes}
    span = below(rows.keys_of(job).of_run(StepRow.ERROR))
    at = len(unpack(span[0][:-1]))
    caught = {unpack(row.key)[at] async for row in scan(rows.store, *span, keys_only=True, timeout=timeout)}
    again = list[Call]()
    kept = list[Call]()
    for call in history.in_order():
        # A step with neither a result nor a caught error runs again, unless an enclosing step has a result.
        lacks_result = call.is_step and call.last("step") is None and call.key_name not in caught
        is_repeated = lacks_result and not any(each.last("step") for each in history.outer_steps(call))
        if call.name in dropped or call.name in remedy.names or is_repeated:
            again.append(call)
        else:
            kept.append(call)
    obstacles = [*remedy.obstacles, *await _parent_obstacle(rows, job, timeout)]
    if cancelled := [call.name for call in kept if child_statuses.get(call.key_name) == "cancelled"]:
        obstacles.append(f"these children were cancelled, and stay so: {format_names(cancelled)}")
    if exposed := _kept_before_handler(drop, kept):
        obstacles.append(f"its cancel's handler may also have undone the kept {format_names(exposed)}")
    if unsure := _maybe_nested(history, from_step, kept):
        obstacles.append(
            f"{format_names(unsure)} ran at the same time as {from_step!r:.80}, and the job has not stored"
            " whether one ran within the other. They stay"
        )
    running = [link for link in drop.children if id_component(link.name, "step") not in child_statuses]
    return RetryPlan(
        from_step,
        tuple(call.name for call in again),
        tuple(call.name for call in kept),
        tuple(running),
        tuple(remedy.children),
        len(await drop.unread(rows, job, timeout)),
        tuple(obstacles),
    )


def _kept_before_handler(drop: Drop, kept: list[Call]) -> list[str]:
    """Return the steps that stay, if a cancel goes with its handler. `undone` refuses this for payments."""
    landed = min((each.moment for call in drop.calls if (each := call.last("cancel"))), default=NEVER)
    has_handler = any(call.began > landed for call in drop.calls)
    return [call.name for call in kept if call.last("step")] if has_handler else []


def _maybe_nested(history: History, from_step: str | None, kept: list[Call]) -> list[str]:
    """Return the kept steps that overlap the named one, if it is unknown whether they were nested."""
    exact = None if from_step is None else history.get(from_step)
    if exact is None or not exact.is_estimated:
        return []
    return [call.name for call in kept if call.is_estimated and call.latest > exact.began]


async def _parent_obstacle(rows: JobRows, job: JobRecord, timeout: Timeout) -> list[str]:
    """Return a warning if the job's parent won't use the new result; otherwise an empty list."""
    if (parent := job.parent) is None:
        return []
    keys = rows.of_queue(parent.queue).keys_of(parent)
    get = rows.store.get
    link = await get(keys.named(StepRow.CHILD, parent.name), timeout=timeout)
    if link is None or link_in(link).id != job.id:
        return [f"its parent {parent.id!r:.80} is gone, and won't get its result"]
    row = await get(keys.named(StepRow.CHILD_OUTCOME, parent.name), timeout=timeout)
    if row is None or outcome_in(row).status != "done":
        return []
    return [
        f"its parent {parent.id!r:.80} keeps its first result. To use a new one, retry the parent from"
        f" {parent.name!r:.80}"
    ]
