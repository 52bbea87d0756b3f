"""Finds the *unreplayed* calls: those that an earlier run has finished, and this run has not made yet.

A tidy cancel needs them, because the function can't undo a step whose code it has not reached. Calls that a
deploy is known to have removed don't count.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import groupby

from raftstate.models.queue.run.journal.order import name_in, short_name
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.timeline.history import Call, History


async def read_history(run: JobRun) -> History:
    """Return the job's calls as they were when this run first asked."""
    calls, claim = run.calls, run.claim
    async with calls.loading:  # each task of a wide job asks at once
        if calls.history is None:
            calls.history = await History.read(claim.rows, claim.record, 0, None)
    return calls.history


def finished_calls(history: History) -> list[Call]:
    """Return the steps that have results, and the children, in the order in which they began."""
    return [call for call in history.in_order() if call.last("step") or call.last("child")]


async def unreplayed_calls(run: JobRun) -> list[str]:
    """Return the names of the unreplayed calls. Long names may be shortened."""
    calls = run.calls
    record = calls.journal.record
    asked = {short_name(name) for name in calls.order.began}
    names = [name_in(key) for key in record.unreplayed()]
    if not calls.tasks.is_shared:  # steps that follow each other store no order until the first wait
        listed = {name_in(key) for key in record.listed}
        steps = _outside_replayed_steps(await read_history(run), asked)
        for _, of_run in groupby(steps, lambda each: each.began.run):
            names += (name for name in _names_after_last_replayed(of_run, asked) if name not in listed)
    return [name for name in dict.fromkeys(names) if name not in asked]


def _names_after_last_replayed(steps: Iterable[Call], asked: Container[str]) -> list[str]:
    """Return the steps that may still come. If this run has skipped an earlier one, that was removed."""
    names: list[str] = []
    for step in steps:
        name = short_name(step.map_name or step.name)
        if name in asked:
            names.clear()
        else:
            names.append(name)
    return names


def _outside_replayed_steps(history: History, asked: Container[str]) -> Iterator[Call]:
    """Yield the finished calls of the function itself.

    This leaves out the calls within steps. A call from a pool of threads has no `outer`, so a call also
    counts as inner if it began while a replayed step was running.
    """
    finished = {each.name for each in finished_calls(history)}
    until = None  # the latest end of a replayed step so far
    for call in history.in_order():
        is_asked = short_name(call.name) in asked
        is_within = call.outer is not None or (not is_asked and until is not None and call.began < until)
        if call.name in finished and not is_within:
            yield call
        end = call.last("step") or call.last("attempt")
        if is_asked and end is not None:
            until = end.moment if until is None else max(until, end.moment)
