"""Counts what a run has really exercised, and shows its violations."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.system.effects.checks import History, Violation
from tests.system.effects.function import WAITS
from tests.system.effects.play import Played, Results
from tests.system.effects.programs import listing
from tests.system.effects.workers import Life

_COUNTED = {
    "entered": "runs",
    "began": "steps begun",
    "returned": "steps returned",
    "failed": "steps failed",
    "cut": "steps cancelled halfway",
    "caught": "handlers run",
    "cancel": "cancels",
    "retry": "retries by hand",
}
_FATES = {"sigterm": "SIGTERMs", "kill": "workers killed", "pause": "workers paused"}
_NOTES_SHOWN = 120


def counts(results: Results) -> Counter[str]:
    found = Counter({"programs": len(results.played), "stalls of the store": results.stalls})
    for life in results.lives.values():
        faults = [f"faults: {note.detail}" for note in life.notes if note.kind == "fault"]
        found.update([*faults, *["faults"] * len(faults)])
        found["leases lost"] += sum(note.kind == "lost its lease" for note in life.notes)
        if life.fate:
            found[_FATES[life.fate]] += 1
    for played in results.played:
        history = History(played, results.lives)
        found.update(_COUNTED[note.kind] for note in history.notes(*_COUNTED))
        found.update([f"{_kind(played)} programs in {played.program.way}", f"ends: {played.end}"])
        found.update(f"events: {event.kind}" for event in played.events)
        found["reconnects of readers"] += played.reconnects
        found["handlers run for JobCancelled"] += sum(
            note.detail == "JobCancelled" for note in history.notes("caught")
        )
        found["runs that could lose their claim"] += sum(
            map(history.may_have_lost_claim, history.notes("entered"))
        )
        for left in history.notes("left"):
            if left.at_s > results.lives[left.worker].signalled_at_s:
                found["runs under way at SIGTERM"] += 1
            elif left.detail == WAITS:
                found["runs that ended at a wait"] += 1
    return found


def _kind(played: Played) -> str:
    return "typed" if played.program.is_typed else "plain"


def shown(found: list[Violation], lives: dict[str, Life]) -> Iterator[str]:
    """Yield lines that show the shortest example of each broken rule, and then how often each was broken."""
    by_rule: dict[str, list[Violation]] = defaultdict(list)
    for violation in found:
        by_rule[violation.rule].append(violation)
    for rule, violations in by_rule.items():
        shortest = min(violations, key=lambda each: len(each.played.notes) if each.played else 0)
        yield f"\n==== {rule}: {shortest.how}"
        if shortest.played is not None:
            yield from _story(shortest.played, lives)
    yield ""
    for rule, violations in by_rule.items():
        numbers = sorted({each.played.number for each in violations if each.played})
        yield f"VIOLATION {len(violations)} x {rule}, in {len(numbers)} programs: {numbers[:10]}"


def _story(played: Played, lives: dict[str, Life]) -> Iterator[str]:
    program = played.program
    title = f"{_kind(played)} program {played.number}, in {program.way}"
    yield f"{title}; cancel: {program.cancel}; end: {played.end}"
    yield from listing(program.body, "    ")
    for note in played.notes[:_NOTES_SHOWN]:
        life = lives.get(note.worker)
        worker = note.worker + " after its signal" * (life is not None and note.at_s > life.signalled_at_s)
        what = f"{note.kind} {note.name} {note.detail[:40]}"
        yield f"  {note.at_s - played.notes[0].at_s:7.3f} s  {note.run:16} {what:60} {worker}"
