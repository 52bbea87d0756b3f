"""Finds the *unreplayed* calls: those that an earlier run has finished, and this run has not made yet.

A tidy cancel needs them, because the function can't undo a step whose code it has not reached. Calls that a
deploy is known to have removed don't count. They do count as missed, which is for the `warning` at a job's
end: code that an error has skipped looks just like code that was removed.

An example: the first run finished the steps "a", "b", "c" and "d", and crashed. A deploy removes "a". This
run has replayed "b" so far. Then "c" and "d" are unreplayed. "a" is not: this run has got past it without
making it, so it counts as removed.

A call is known in three forms:

- Its *name* is the one that the function gave it, such as "charge". The history has names.
- Its *short name* is the same, except that a long name is cut and gets a hash. This module compares these.
- Its key is a count and its short name, such as "0 charge". The stored order has keys; see `Entry`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import groupby

from raftstate.models.queue.run.changes.strict import optional_until
from raftstate.models.queue.run.journal.order import name_in, short_name
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.timeline.history import Call, History


async def read_history(run: JobRun) -> History:
    """Return the job's calls as they were when this run first asked."""
    calls = run.calls
    claim = run.claim
    async with calls.loading:  # each task of a wide job asks at once
        if calls.history is None:
            calls.history = await History.read(claim.rows, claim.record, 0, None)
    return calls.history


def finished_calls(history: History) -> list[Call]:
    """Return the steps that have results, and the children, in the order in which they began.

    `call.last(kind)` is the call's last timeline entry of that kind, or None. A step gets a "step" entry with
    its result or its stored error, and an "attempt" entry for each failed attempt. A child gets a "child"
    entry when it is added.
    """
    return [call for call in history.in_order() if call.last("step") or call.last("child")]


async def unreplayed_calls(run: JobRun) -> list[str]:
    """Return the short names of the unreplayed calls.

    This merges two sources. The stored order knows which calls are still to come. But steps that follow each
    other store no order until the first wait, so the history adds the calls that the order doesn't list.
    """
    calls = run.calls
    record = calls.journal.record
    begun_in_this_run = {short_name(name) for name in calls.order.began}
    names = [name_in(key) for key in record.unreplayed()]
    # `is_shared`: the function has made calls concurrently, or from another task. That stores an order.
    if not calls.tasks.is_shared:
        listed = {name_in(key) for key in record.listed}  # the stored order has decided about these
        steps = _outside_replayed_steps(await read_history(run), begun_in_this_run)
        for _, of_run in groupby(steps, lambda each: each.began.run):
            still_to_come = _names_after_last_replayed(of_run, begun_in_this_run)
            names += (name for name in still_to_come if name not in listed)
    return [name for name in dict.fromkeys(names) if name not in begun_in_this_run]


def missed_steps(run: JobRun, history: History) -> list[str]:
    """Return the finished steps and children that this run has not made, although unchanged code would."""
    calls = run.calls
    record = run.calls.journal.record
    begun = {short_name(name) for name in calls.order.began}
    listed = {name_in(key) for key in record.listed}
    optional = {name_in(key) for key in record.optional_calls()}
    has_thread_pool = any(not it.lineage and it.caller is not run.thread for it in calls.journal.errors.calls)
    # The handler of an error that a try has forgotten may have made the calls within these periods.
    attempted = (call for call in history.calls.values() if call.is_step and call.name in calls.order.began)
    periods = [(step.began, end) for step in attempted if (end := optional_until(step)) is not None]

    def is_missed(call: Call) -> bool:
        name = short_name(call.map_name or call.name)
        if name in begun or call.name in calls.order.began or name in optional:
            return False
        if name in listed:
            return True
        # Without a stored order, only the history can tell. A pool's threads never have an order.
        may_be_inner_or_pooled = has_thread_pool or call not in own
        return not (may_be_inner_or_pooled or any(start <= call.began < end for start, end in periods))

    own = set(_outside_replayed_steps(history, begun))
    return [call.name for call in finished_calls(history) if call.outer is None and is_missed(call)]


def missed_inner_steps(run: JobRun, history: History) -> list[str]:
    """Return the finished steps that this run has not made, within steps in which a call has raised.

    After a failed attempt, a step may make other calls. So only those since its last one count.
    """
    scopes = {journal.scope for journal, _ in run.calls.errors.raised}
    missed = []
    this_run = history.runs_of({run.claim.token})
    for call in finished_calls(history):
        if call.outer is not None and call.outer in scopes and call.name not in run.calls.order.began:
            attempts = (it.moment for step in history.outer_steps(call) for it in step.written)
            if not any(call.began < moment and moment.run not in this_run for moment in attempts):
                missed.append(call.name)
    return missed


def unordered_inner_calls(history: History, begun: Container[str]) -> set[str]:
    """Return the calls without an outer step that began while one of these steps was running.

    A step may have made them in a pool of threads.
    """
    found = set()
    until = None
    for call in history.in_order():
        if call.name in begun and (end := call.last("step") or call.last("attempt")) is not None:
            until = end.moment if until is None else max(until, end.moment)
        elif call.outer is None and until is not None and call.began < until:
            found.add(call.name)
    return found


def _names_after_last_replayed(steps: Iterable[Call], begun_in_this_run: Container[str]) -> list[str]:
    """Return the steps that may still come. If this run has skipped an earlier one, that was removed."""
    names: list[str] = []
    for step in steps:
        # The child "mail[3]" of a `map` has the `map_name` "mail", which is the call that the function makes.
        name = short_name(step.map_name or step.name)
        if name in begun_in_this_run:
            names.clear()
        else:
            names.append(name)
    return names


def _outside_replayed_steps(history: History, begun_in_this_run: Container[str]) -> Iterator[Call]:
    """Yield the finished calls of the function itself.

    This leaves out the calls within steps. A call from a pool of threads has no `outer`, so a call also
    counts as inner if it began while a replayed step was running.
    """
    finished = {each.name for each in finished_calls(history)}
    until = None  # the latest end of a replayed step so far
    for call in history.in_order():
        is_begun_in_this_run = short_name(call.name) in begun_in_this_run
        began_during_replayed_step = not is_begun_in_this_run and until is not None and call.began < until
        is_within = call.outer is not None or began_during_replayed_step
        if call.name in finished and not is_within:
            yield call
        end = call.last("step") or call.last("attempt")
        if is_begun_in_this_run and end is not None:
            until = end.moment if until is None else max(until, end.moment)
