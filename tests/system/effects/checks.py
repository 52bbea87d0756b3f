"""Holds the notes of a run against what a job can rely on. No check depends on how fast anything was."""

from __future__ import annotations

import math
import signal
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.system.effects.function import FIRST_JOB, WAITS
from tests.system.effects.model import OK, WORKER_DIED, lasting_ends, possible_ends
from tests.system.effects.notes import Note
from tests.system.effects.play import CANCELLED, Played, Results, message_for
from tests.system.effects.programs import (
    Block,
    Child,
    Emit,
    Log,
    Map,
    Receive,
    Step,
    Try,
    blocks_in,
    parts_in,
)
from tests.system.effects.typed import EMITTED, receipt_for
from tests.system.effects.workers import Life

Findings = Iterator[tuple[str, str]]
"""The rule that was broken, and how."""


class Violation(NamedTuple):
    rule: str
    how: str
    played: Played | None = None


def violations(results: Results) -> list[Violation]:
    found = [Violation(*each) for life in results.lives.values() for each in _worker_ends_in_order(life)]
    for played in results.played:
        history = History(played, results.lives)
        found += [Violation(*each, played) for check in _CHECKS for each in check(history)]
    return found + list(_keys_differ(results.played))


class History:
    """The notes of one program."""

    def __init__(self, played: Played, lives: dict[str, Life]) -> None:
        self.played, self.program, self.lives = played, played.program, lives
        self.parts = {part.name: part for part in parts_in(played.program.body)}
        self.steps = [part for part in self.parts.values() if isinstance(part, Step)]
        self.cancelled_at_s = min((note.at_s for note in self.notes("cancel")), default=math.inf)
        self.has_dead_worker = WORKER_DIED in (played.end, *(note.detail for note in played.notes))
        """Whether lost claims have used up a job's tries. The model can't say what happens then."""

    def notes(self, *kinds: str, name: str | None = None, run: str | None = None) -> list[Note]:
        found = (note for note in self.played.notes if note.kind in kinds)
        return [note for note in found if name in (None, note.name) and run in (None, note.run)]

    def may_have_lost_claim(self, note: Note) -> bool:
        """Return whether the run that wrote a note had a reason to stop halfway."""
        if self.lives[note.worker].may_have_lost_claims:
            return True
        job = note.run.partition("@")[0]
        runs = self.notes("entered", name=job)
        next_run = next((later for each, later in pairwise(runs) if each.run == note.run), None)
        return self.program.cancel == "hard" and self.cancelled_at_s < (
            next_run.at_s if next_run else math.inf
        )

    def is_aborted(self, note: Note) -> bool:
        """Return whether a task group around a step has cancelled its tasks in that run."""
        groups = [self.parts[each.name] for each in self.notes("aborted", run=note.run)]
        return any(note.name == part.name for part in parts_in(groups))

    def has_only_waited(self, entered: Note) -> bool:
        """Return whether a run has ended at a wait, and nothing has disturbed it."""
        return not self.may_have_lost_claim(entered) and any(
            left.detail == WAITS and left.at_s < self.lives[left.worker].signalled_at_s
            for left in self.notes("left", run=entered.run)
        )

    def is_planned(self, error: Note, planned: set[str]) -> bool:
        """Return whether a call or a handler may get this error."""
        if error.detail == "ConflictError":
            return self.may_have_lost_claim(error)
        if error.detail in (
            "JobCancelled" if self.program.is_typed else "JobCancelledError",
            "JobFailedError",
        ):
            return self.cancelled_at_s < error.at_s
        return error.detail in planned or error.detail == WORKER_DIED


def _finished_steps_stay_finished(history: History) -> Findings:
    for step in history.steps:
        returned, is_stored = None, False
        for note in history.notes("began", "returned", "answered", "refused", "retry"):
            if (note.kind, note.detail, step.kind) == ("retry", "InvalidArgumentError", "unstorable"):
                returned, is_stored = None, False  # a retry by hand clears the error that the job died of
            elif note.name != step.name:
                continue
            elif note.kind == "returned" and not history.may_have_lost_claim(note):
                # A stream is at its end only when its last tokens are stored.
                returned = None if step.streams and history.is_aborted(note) else note
            elif note.kind == "answered" or note.detail in ("InvalidArgumentError", "StepFailedError"):
                is_stored = True
            elif note.kind == "began" and (returned or is_stored) and not _is_fenced(history, note):
                rule = (
                    "an unstorable step ran again"
                    if step.kind == "unstorable"
                    else "a finished step ran again"
                )
                yield rule, f"{step.name} began again in {note.run}"
                break


def _is_fenced(history: History, began: Note) -> bool:
    """Return whether a step began in a run that a later one had overtaken, as after a pause of its worker."""
    job, _, token = began.run.partition("@")
    later = [
        each for each in history.notes("entered", name=job) if int(each.run.partition("@")[2]) > int(token)
    ]
    is_overtaken = any(each.at_s < began.at_s for each in later)
    is_cancelled = history.program.cancel == "hard" and history.cancelled_at_s < began.at_s
    return is_overtaken and (is_cancelled or history.lives[began.worker].may_have_lost_claims)


def _steps_are_not_cut(history: History) -> Findings:
    for began in history.notes("began"):
        ends = history.notes("returned", "failed", name=began.name, run=began.run)
        if any(end.at_s >= began.at_s for end in ends) or history.may_have_lost_claim(began):
            continue
        if not history.is_aborted(began):
            yield "a step was cut off", f"{began.name} did not get to its end in {began.run}"


def _steps_keep_to_their_retries(history: History) -> Findings:
    for step in history.steps:
        allowed = 1 + (step.retries if step.kind in ("flaky", "broken") and not step.keeps_errors else 0)
        for run, count in Counter(note.run for note in history.notes("began", name=step.name)).items():
            if count > allowed:
                yield "a step had too many attempts", f"{step.name} began {count} times in {run}"


def _calls_return_what_happened(history: History) -> Findings:
    """The text of a result shows its class, and those of its fields."""
    if history.played.result not in (None, str(receipt_for(FIRST_JOB))):
        yield "a job has a wrong result", history.played.result
    for note in history.notes("answered"):
        part = history.parts[note.name]
        if isinstance(part, Step):
            first = history.notes("answered", name=note.name)[0].detail
            expected = {first} & {each.detail for each in history.notes("returned", name=note.name)}
        elif isinstance(part, Receive):
            expected = {str(message_for(part, history.program))}
        elif isinstance(part, Child) and history.program.is_typed:
            expected = {str(receipt_for(part.name))}
        elif isinstance(part, Map):
            expected = {str([receipt_for(item.name) for item in part.items])}
        else:
            continue
        if note.detail not in expected:
            yield "a call returned a wrong result", f"{note.name} returned {note.detail} in {note.run}"


def _errors_are_planned(history: History) -> Findings:
    if history.has_dead_worker:
        return
    is_cancelled = history.cancelled_at_s < math.inf
    for note in history.notes("refused", "caught"):
        part = history.parts[note.name]
        block = part.body if isinstance(part, Try) else [part]
        # After a cancel, handlers run that the model has not foreseen.
        planned = possible_ends(block).union(
            *(possible_ends([each]) for each in parts_in(block) if is_cancelled)
        )
        if not history.is_planned(note, planned):
            what = f"`except {part.catches}` ran for" if isinstance(part, Try) else "a call raised"
            yield f"{what} an error that was not planned", f"{note.name} got {note.detail} in {note.run}"


def _replays_take_the_same_way(history: History) -> Findings:
    if history.program.cancel is not None:
        return
    for job in {note.name for note in history.notes("entered")}:
        for first, replay in pairwise(history.notes("entered", name=job)):
            if not history.has_only_waited(first) or history.may_have_lost_claim(replay):
                continue
            [left] = history.notes("left", run=first.run)
            ways = history.notes("caught", "passed", run=first.run)
            before = {note.name: note.detail for note in ways if note.at_s < left.at_s}
            for note in history.notes("caught", "passed", run=replay.run):
                if before.get(note.name, note.detail) != note.detail:
                    how = f"{before[note.name] or OK} in {first.run}, but {note.detail or OK} in {replay.run}"
                    yield "a replay went another way", f"{note.name} got {how}"


def _no_step_begins_after_sigterm(history: History) -> Findings:
    for called in history.notes("called"):
        is_late = called.at_s > history.lives[called.worker].noted_at_s("stopping")
        if is_late and history.notes("began", name=called.name, run=called.run):
            yield "a step began after SIGTERM", f"{called.name} in {called.run}"


def _keys_stay(history: History) -> Findings:
    for step in history.steps:
        keys = {note.detail for note in history.notes("began", name=step.name)}
        if len(keys) > 1:
            yield "a step's idempotency key changed", f"{step.name} had {sorted(keys)}"


def _lines_are_logged_once(history: History) -> Findings:
    if history.played.end is None:
        return
    for line in (name for name, part in history.parts.items() if isinstance(part, Log)):
        count, calls = history.played.lines.count(line), history.notes("called", name=line)
        if not calls:
            continue
        runs = history.notes("entered", name=calls[0].run.partition("@")[0])
        at = [number for number, run in enumerate(runs) if run.run in {call.run for call in calls}]
        # A try can be lost before its function begins. Then no note tells of it.
        retries = history.played.lost_tries + sum(
            not history.has_only_waited(run) for run in runs[at[0] : at[-1]]
        )
        if count > 1 + retries:
            yield "a replay logged a line again", f"{line} is there {count} times"
        if not count and any(
            not history.may_have_lost_claim(n) for n in history.notes("answered", name=line)
        ):
            yield "a line is missing in the log", line


def _job_ends_as_in_the_model(history: History) -> Findings:
    end, body = history.played.end, history.program.body
    if end is None:
        yield "a job did not end", "nothing has moved for minutes"
    elif history.program.cancel == "hard" and history.notes("cancelled") and not history.notes("retry"):
        if end != CANCELLED:
            yield "a job ended in a wrong way", f"{end}, though it was cancelled"
    elif history.program.cancel is None and not history.has_dead_worker:
        expected = lasting_ends(body) if history.notes("retry") else possible_ends(body)
        if end not in expected:
            yield "a job ended in a wrong way", f"{end}, and not {' or '.join(sorted(expected))}"


def _fatal_errors_end_the_job(history: History) -> Findings:
    if history.notes("retry"):
        return
    for left in history.notes("left"):
        is_last = history.notes("entered", name=left.name)[-1].run == left.run
        is_disturbed = (
            history.may_have_lost_claim(left) or left.at_s > history.lives[left.worker].signalled_at_s
        )
        if left.detail == "NonRetryableError" and not is_last and not is_disturbed:
            yield "a job ran again after NonRetryableError", left.run


def _handlers_stay_in_force(history: History) -> Findings:
    """Once the handler of a typed job has begun a step, no run may get past the error."""
    for passed in history.notes("passed") if history.program.is_typed else ():
        handler = {part.name for part in history.parts[passed.name].handler}
        for began in history.notes("began"):
            errors = {note.detail for note in history.notes("caught", name=passed.name, run=began.run)}
            is_revoked = errors == {"JobCancelled"} and history.notes("retry")  # that takes a cancel back
            if began.name in handler and errors != {"ConflictError"} and not is_revoked:
                how = f"{began.name} began in {began.run}, but {passed.name} passed in {passed.run}"
                yield "both a handler and the code after its error ran", how


def _sources(block: Block, above: tuple[str, ...] = ()) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name of each part, and those of the children that lead to it."""
    for part in block:
        yield part.name, above
        for inner in blocks_in(part):
            yield from _sources(inner, (*above, part.name) if isinstance(part, Child) else above)


def _events_come_once(history: History) -> Findings:
    if history.played.end is None or not history.program.is_typed:
        return
    events = history.played.events
    for name, above in _sources(history.program.body):
        part, is_answered = history.parts[name], bool(history.notes("answered", name=name))
        if isinstance(part, Emit):
            count = events.count((EMITTED, "/".join(above), name))
        elif isinstance(part, Receive) and part.timeout_s is None:
            count = sum(each.kind == "answered" and each.data["name"] == name for each in events)
        else:
            continue
        if count > 1:
            yield "an event was repeated", f"that of {name} is there {count} times"
        elif is_answered and not count:
            yield "an event is missing", f"that of {name}"


def _tokens_are_the_result(history: History) -> Findings:
    if history.played.end is None:
        return
    texts: dict[str, str] = defaultdict(str)
    for kind, source, data in history.played.events:
        if kind in ("reset", "token"):
            texts[source] = "" if kind == "reset" else texts[source] + data
    for name, above in _sources(history.program.body):
        part, text = history.parts[name], texts["/".join((*above, name))]
        results = {note.detail for note in history.notes("answered", name=name)}
        if isinstance(part, Step) and part.streams and results - {text}:
            yield "a step's tokens are not its result", f"{name} has the tokens {text!r}"


def _readers_see_the_same(history: History) -> Findings:
    played = history.played
    if played.end is not None and played.followed != played.events:
        how = f"it got {len(played.followed)} events, and one that came later {len(played.events)}"
        yield "a reader that reconnected saw another stream", how


_CHECKS = (
    _finished_steps_stay_finished,
    _steps_are_not_cut,
    _steps_keep_to_their_retries,
    _calls_return_what_happened,
    _errors_are_planned,
    _replays_take_the_same_way,
    _no_step_begins_after_sigterm,
    _keys_stay,
    _lines_are_logged_once,
    _job_ends_as_in_the_model,
    _fatal_errors_end_the_job,
    _handlers_stay_in_force,
    _events_come_once,
    _tokens_are_the_result,
    _readers_see_the_same,
)


def _keys_differ(all_played: list[Played]) -> Iterator[Violation]:
    users: dict[str, set[tuple[int, str]]] = defaultdict(set)
    for played in all_played:
        for note in played.notes:
            if note.kind == "began" and note.detail:
                users[note.detail].add((played.number, note.name))
                if len(users[note.detail]) > 1:
                    yield Violation("steps share an idempotency key", f"{note.name}: {note.detail}", played)


def _worker_ends_in_order(life: Life) -> Findings:
    # A worker gives up at its start if the store stalls, and then notes nothing.
    if life.notes and life.exit_code != (-signal.SIGKILL if life.fate == "kill" else 128 + signal.SIGTERM):
        last = life.file.with_suffix(".log").read_text(errors="replace").strip().splitlines()[-1:]
        yield "a worker ended in a wrong way", f"{life.file.name} has exit code {life.exit_code}: {last}"
