"""Rebuilds the order of a job's calls (steps, waits and children) from its timeline.

`retry(from_step=)` and `strict=True` need to know when each call began and ended. An entry of the timeline
can carry notes about that; see `call_order`.

The order in which their rows were created orders the runs, and a run's counter orders what happened in it.
Clocks decide in two cases only. An import writes several runs in one commit, if their times are in order. And
where a stored job has no notes, the beginning of its steps and the end of its waits are only times.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple, cast

from raftstate.models.base.filters import ms_of
from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX, StepRow, below
from raftstate.models.queue.stored.wait_record import RunningStep, WaitRecord
from raftstate.models.queue.timeline.call_order import ENDS_MAX
from raftstate.models.queue.timeline.events import TimelineRow

NAMES_SHOWN = 5
NAMES_WARNED = 60
_PAUSE = re.compile(r"(.*): before attempt \d+( of call \d+)?", re.DOTALL)
_ITEM = re.compile(r"(.*)\[\d+\]", re.DOTALL)


class Moment(NamedTuple):
    """A point in a job's history.

    `run`: the revision and the time of the run's first row. `number`: the position within that run.
    """

    run: tuple[float, int]
    number: float


NEVER = Moment((math.inf, 0), 0)


class Written(NamedTuple):
    """An entry of the timeline, with its key and when it was written."""

    moment: Moment
    time_ms: int
    key: bytes
    entry: TimelineRow


@dataclass(eq=False)
class Call:
    """A step with its attempts and pauses, a wait, a child, or a child and its join under one name."""

    name: str
    key_name: Element
    """Its name as it appears in keys."""
    began: Moment
    written: list[Written] = field(default_factory=list)
    outer: str | None = None
    """The step that it runs in."""
    returned: Moment | None = None
    """When the function got past its wait, if a note records that."""
    wait: WaitRecord | None = None

    def last(self, kind: str) -> Written | None:
        """Return its last entry of a kind. Pauses don't count."""
        for written in reversed(self.written):
            if written.entry.kind == kind and written.entry.name == self.name:
                return written
        return None

    @property
    def latest(self) -> Moment:
        """The moment of its last entry."""
        return self.written[-1].moment if self.written else self.began

    @property
    def is_step(self) -> bool:
        """Whether it is neither a wait nor a child."""
        return self.last("wait") is None and self.last("child") is None

    @property
    def is_join(self) -> bool:
        """Whether it waits for children."""
        return self.wait is not None and self.wait.kind == "children"

    @property
    def is_estimated(self) -> bool:
        """Whether it is a step that is stored without its beginning and its outer step."""
        return self.is_step and bool(self.written) and self.written[0].entry.began is None

    @property
    def map_name(self) -> str | None:
        """The name of the `map` that has started this child, if its own name has that form."""
        item = _ITEM.fullmatch(self.name)
        return item[1] if item is not None and self.last("child") is not None else None


class History:
    """The calls of a job that no retry has dropped.

    Attributes:
        calls: by their names as they appear in keys.
        retried: the moment of the last retry from a step; None: there was none.
        emitted: the keys of the markers of `emit`, with their moments.
    """

    def __init__(self) -> None:
        self.calls: dict[Element, Call] = {}
        self.retried: Moment | None = None
        self.emitted: list[tuple[Moment, bytes]] = []
        self._runs: dict[tuple[float, int], list[Written]] = defaultdict(list)
        self._dropped: dict[str, list[tuple[Moment, Moment]]] = defaultdict(list)
        """When the dropped calls of each name began, and when they were dropped."""

    @classmethod
    async def read(cls, rows: JobRows, job: JobRecord, unfinished: int, timeout: Timeout) -> History:
        """Read a job's history. `unfinished`: the number of a retry whose drops don't count yet; 0: none."""
        keys = rows.keys_of(job)
        history = cls()

        async def read(kind: str, keys_only: bool = False) -> list[Row]:
            span = below(keys.of_run(kind))
            return [row async for row in scan(rows.store, *span, keys_only=keys_only, timeout=timeout)]

        entries = await read("timeline")
        markers = await read(StepRow.EMITTED, keys_only=True)
        moments = _moments([*entries, *markers])
        history.emitted = [(moments[row.key], row.key) for row in markers]
        for row in sorted(entries, key=lambda row: moments[row.key]):
            entry = decode_row(row.value, TimelineRow, "an entry of a job's timeline")
            written = Written(moments[row.key], _position_of(row)[0], row.key, entry)
            history._runs[written.moment.run].append(written)
        history._add_all(unfinished)
        for row in await read(StepRow.WAIT):
            if (call := history.calls.get(unpack(row.key)[-1])) is not None:
                call.wait = decode_row(row.value, WaitRecord, "a wait")
        for number, row in enumerate(await read(StepRow.RESULT, keys_only=True)):
            history._add_bare_step(row, keys.of_run("timeline", job.created_ms, row.create_revision, number))
        return history

    def get(self, name: str) -> Call | None:
        """Return the call with this name."""
        return self.calls.get(id_component(name, "step", "from_step"))

    def in_order(self) -> list[Call]:
        """Return the calls in the order in which they began."""
        return sorted(self.calls.values(), key=lambda call: call.began)

    def outer_steps(self, call: Call) -> list[Call]:
        """Return the steps that a call runs in, the innermost first."""
        found: list[Call] = []
        # A deploy may have swapped two of them, so the chain can be a circle.
        while call.outer is not None and (outer := self.get(call.outer)) is not None and outer not in found:
            found.append(outer)
            call = outer
        return found

    def runs_of(self, tokens: Container[Element]) -> set[tuple[float, int]]:
        """Return the `Moment.run` of the runs whose claims had these tokens."""
        return {run for run, written in self._runs.items() if unpack(written[0].key)[-2] in tokens}

    def began_after(self, call: Call, moment: Moment) -> bool:
        """Return whether a call began after a moment. A call that was under way then doesn't count, even if a
        retry has repeated it since.
        """
        was_under_way = any(began <= moment < dropped for began, dropped in self._dropped.get(call.name, ()))
        return call.began > moment and not was_under_way

    def has_ended(self, step: RunningStep) -> bool:
        """Return whether a step that was recorded as running has had an outcome since, even a dropped one."""
        return any(
            time_ms >= ms_of(step.since) or (entry.kind == "step" and not entry.dropped_by)
            for run in self._runs.values()
            for _, time_ms, _, entry in run
            if entry.kind in ("step", "attempt", "cancel") and entry.name[:NAME_LENGTH_MAX] == step.name
        )

    def end_of(self, call: Call) -> Moment:
        """Return when the function got the result or the error of a step or a wait; `NEVER`: it did not."""
        if (result := call.last("step")) is not None:
            return result.moment
        if (begun := call.last("wait")) is not None:
            return call.returned or self._end_without_note(begun, call.wait)
        # It has only failed. Later tries repeat it, but the handler of its error ran after the first series.
        failures = [each for each in call.written if each.entry.kind in ("attempt", "cancel")]
        for this, following in pairwise(failures):
            if following.entry.number != (this.entry.number or 0) + 1:
                return this.moment
        return failures[-1].moment if failures else NEVER

    def _end_without_note(self, begun: Written, wait: WaitRecord | None) -> Moment:
        """Estimate when the function got past a wait whose end no note records."""
        if wait is None or not wait.ended_ms:
            return NEVER
        since = [each for run in self._runs.values() for each in run if each.moment >= begun.moment]
        since = [each for each in since if each.entry.kind not in ("retry", "message")]
        calls = [each.entry for each in since if each.entry.kind in ("step", "child") or each is begun]
        has_all_notes = all(each.began is not None for each in calls)
        if has_all_notes and all(len(each.entry.after) < ENDS_MAX for each in since):
            return since[-1].moment  # any later entry would have the note
        earlier = (
            call.began
            for call in self.calls.values()
            if call.written and _start_ms(call.written[0]) < wait.ended_ms - 1
        )
        return max([begun.moment, *earlier])

    def _add_all(self, unfinished: int) -> None:
        dropped: dict[int, dict[str, Moment]] = defaultdict(dict)
        for run in self._runs.values():
            times_ms = [each.time_ms for each in run]
            for index, written in enumerate(run):
                entry = written.entry
                self._add_notes(written)
                if entry.kind == "retry" and entry.number != unfinished:
                    self.retried = written.moment
                    self._forget(dropped[entry.number or 0], written.moment)
                elif entry.dropped_by not in (0, unfinished):
                    dropped[entry.dropped_by].setdefault(entry.name, _beginning(run, times_ms, index))
                elif entry.kind not in ("retry", "message"):
                    self._add(written, _beginning(run, times_ms, index))

    def _forget(self, names: dict[str, Moment], retried: Moment) -> None:
        """Forget the notes about calls that a retry has dropped, and about steps that left no entry."""
        for name, began in names.items():
            noted = self.get(name)
            self._dropped[name].append((began if noted is None else min(began, noted.began), retried))
        remaining = (call for call in self.calls.values() if call.written and call.name not in names)
        self.calls = {call.key_name: call for call in remaining}

    def _call(self, name: str, began: Moment) -> Call:
        key_name = id_component(name, "step", "name")
        call = self.calls.setdefault(key_name, Call(name, key_name, began))
        call.began = min(call.began, began)
        return call

    def _add_notes(self, written: Written) -> None:
        run = written.moment.run
        for name, number in written.entry.beside.items():
            self._call(name, Moment(run, number))
        for name, number in written.entry.after.items():
            if (call := self.get(name)) is not None and call.returned is None:
                call.returned = Moment(run, number)

    def _add(self, written: Written, began: Moment) -> None:
        entry = written.entry
        pause = _PAUSE.fullmatch(entry.name) if entry.kind == "wait" and entry.began is None else None
        if pause is not None and pause[1] and (step := self.get(pause[1])) is not None:
            step.written.append(written)
            return
        call = self._call(entry.name, began)
        call.written.append(written)
        if entry.outer is not None:
            call.outer = self._call(entry.outer, began).name
        if entry.kind == "wait":
            call.returned = None  # a retry has cleared its timeout, and it waits again
            if entry.dropped_row is not None:
                call.wait = decode_row(entry.dropped_row, WaitRecord, "a wait")

    def _add_bare_step(self, row: Row, key: bytes) -> None:
        """Add a step that has no entry in the timeline. `key`: for its entry, once it is dropped."""
        key_name = unpack(row.key)[-1]
        run = (row.create_revision, 0)
        if key_name not in self.calls:
            name = key_name if isinstance(key_name, str) else "(a long name)"
            written = Written(Moment(run, 1), 0, key, TimelineRow("step", name))
            self.calls[key_name] = Call(name, key_name, Moment(run, 0), [written])


def format_names(names: list[str], shown: int = NAMES_SHOWN) -> str:
    """Return the first names of calls, for a message."""
    more = f" and {len(names) - shown:,} more" if len(names) > shown else ""
    return ", ".join(f"{name!r:.80}" for name in names[:shown]) + more


def _position_of(row: Row) -> tuple[int, int, int]:
    """Return the time, the token and the number in a row's key."""
    return cast(tuple[int, int, int], unpack(row.key)[-3:])


def _moments(rows: list[Row]) -> dict[bytes, Moment]:
    """Return the moment of each row.

    Fencing tokens don't order the runs, because they start anew in another store. Two runs may even have the
    same token. Then another run lies between them, or the counter goes back while the time goes on.
    """
    latest: dict[int, tuple[int, Moment]] = {}
    moments = {}
    last_token = None
    in_order = sorted((row.create_revision, _position_of(row), row.key) for row in rows)
    for revision, (time_ms, token, number), key in in_order:
        last_ms, last = latest.get(token, (-1, NEVER))
        is_new_run = time_ms > last_ms and (token != last_token or number <= last.number)
        moments[key] = Moment((revision, time_ms) if is_new_run else last.run, number)
        latest[token] = (time_ms, moments[key])
        last_token = token
    return moments


def _start_ms(written: Written) -> float:
    return written.time_ms - (written.entry.seconds or 0) * 1_000


def _beginning(run: list[Written], times_ms: list[int], index: int) -> Moment:
    """Return when the call of a run's entry began. `times_ms`: those of the entries, all by one clock."""
    written = run[index]
    if written.entry.began is not None:
        return Moment(written.moment.run, written.entry.began)
    # Times are truncated to ms. In doubt, count the step as the later one, so that a retry drops it rather
    # than keep a result that came from a wrong input.
    before = bisect_right(times_ms, _start_ms(written) + 1, hi=index)
    return Moment(written.moment.run, run[before - 1].moment.number + 0.5 if before else 0)
