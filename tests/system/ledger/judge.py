"""Says what is wrong with the books of a case, and gives its verdict.

right       the ledger is right
held        the job has stopped to ask, and its ledger is right after a rollback, and after a true yes
named       the ledger is wrong after a cancel of the naive program, an added step's error, or a deploy after
            a kill; and the log, the timeline and Home name the steps
twice       a renamed payment was paid again, because its worker was killed before anything of it was stored
excepted    the ledger is wrong after one of the three things that the manual doesn't promise
wrong       anything else, also a warning that has no cause, and a hold of unchanged code
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.system.ledger.cases import KILL, LATE_KILLS, Case, is_payment, verb_of

VERDICTS = ("right", "held", "named", "twice", "excepted", "wrong")
SOUND = ("right", "held")
"""The verdicts of a right ledger."""
HELD_FOR_GOOD = "held by the old code"
WARNING = "may not have been undone"
UNNAMED = "a step of its lost try"
"""Stands in a warning for a step that has left no record."""


@dataclass
class Books:
    """What a case has left behind."""

    effects: dict[str, str] = field(default_factory=dict)
    """The bank's ledger: the first effect under each idempotency key."""
    step_names: dict[str, str] = field(default_factory=dict)
    """The name of the step that has each effect."""
    is_cancelled: bool = False
    is_cancel_handled: bool = False
    """Whether a step has begun after the cancel was raised."""
    is_sold_out: bool = False
    """Whether an added step has failed for good."""
    after_cancel: list[str] = field(default_factory=list)
    """The charges and shipments that began after the cancel, and had not been tried before it."""
    accepted: set[int] = field(default_factory=set)
    read: set[int] = field(default_factory=set)
    listed: set[int] = field(default_factory=set)
    """Messages: those that were accepted, that a wait has returned, and that the timeline lists as unread."""
    was_in_time: bool = True
    """False if this machine was too slow to send a message before its deadline."""
    was_held: bool = False
    status: str = "done"
    error: str = ""
    mishap: str = ""
    """Why the trial could not take the job to its end. No exception excuses that."""
    logged: list[str] = field(default_factory=list)
    timeline_errors: list[str] = field(default_factory=list)
    on_home: list[str] = field(default_factory=list)


class Problem(NamedTuple):
    """`not_undone`: the effect whose step a warning must name; None: no warning can excuse this."""

    why: str
    not_undone: str | None = None


def verdict(case: Case, books: Books) -> str:
    """Return one of `VERDICTS`. After "wrong" and "excepted" come a colon and the reason."""
    found = list(problems(case, books))
    if not found:
        return "held" if books.was_held else "right"
    may_be_named = (case.has_cancel and case.shape.is_naive) or case.adds_failure or case.deploy == KILL
    untold = [each for each in found if not (may_be_named and _is_named(case, each, books))]
    repeated = Problem(f"{case.edited} twice", case.edited)
    if case.edit == "rename" and repeated in found and set(untold) <= {repeated}:
        return "twice"
    if not untold:
        return "named"
    # Once an edit has let another task win a race, no rollback undoes it. The hold keeps it from paying.
    may_stay_held = case.shape.exception == "tasks that are done" or case.edited in case.shape.racing
    is_held_for_good = books.status == HELD_FOR_GOOD and not may_stay_held
    if books.mishap or is_held_for_good:
        return f"wrong: {found[0].why}"
    return f"{'excepted' if is_excepted(case) else 'wrong'}: {found[0].why}"


def is_excepted(case: Case) -> bool:
    """Return whether a case does one of the three things that the manual doesn't promise."""
    edits_decided_race = case.edited in case.shape.racing
    orders_done_tasks = case.shape.exception == "tasks that are done"
    undoes_after_unread_race = case.shape.exception == "a race that nobody reads" and case.has_cancel
    return edits_decided_race or orders_done_tasks or undoes_after_unread_race


def problems(case: Case, books: Books) -> Iterator[Problem]:
    """Yield all that is wrong, the gravest first."""
    counts = Counter(books.effects.values())
    for effect in (each for each, count in counts.items() if count > 1):
        is_edited = effect == case.edited
        if is_edited and case.edit == "make a child of" and not is_payment(effect):
            continue  # under a new name, a step without a key runs again
        is_unstored = case.deploy == KILL and case.place == effect and case.fault not in LATE_KILLS
        yield Problem(
            f"{effect} twice", effect if is_edited and case.renames_payment and is_unstored else None
        )
    if sum(verb_of(effect) == "buy" for effect in counts) > 1:
        yield Problem("bought from both")
    if books.mishap:
        yield Problem(books.mishap)
    yield from _wrong_end(case, books)
    yield from _unsettled(counts)
    # The first step after a kill may have begun, so it finishes with all its inner steps.
    if not (case.deploy == KILL and (case.edit, verb_of(case.edited)) == ("nest", "block")):
        yield from (Problem(f"{effect} began after the cancel") for effect in books.after_cancel)
    if not (books.is_cancelled or books.is_sold_out) and books.was_in_time:
        yield from (Problem(f"{effect} is missing") for effect in _owed(case, books) if not counts[effect])
    for message in sorted(books.accepted - books.read - books.listed):
        yield Problem(f"message {message} is neither read nor listed")
    if books.was_held and not (case.edit or _has_handled_bug(case) or case.shape.is_unordered):
        yield Problem("unchanged code is held")
    # A child's handler does not speak for its parent, nor for its siblings.
    is_unhandled = case.has_cancel and (case.shape.has_children or not books.is_cancel_handled)
    has_cause = case.edit or case.has_kill or is_unhandled
    # A cancel ends a wait in an error's handler, and says so.
    if not has_cause and not all(each.endswith("in an error's handler") for each in books.on_home):
        yield Problem(f"it warns without a cause: {books.on_home[0]:.200}")


def _has_handled_bug(case: Case) -> bool:
    """Return whether a passing bug leads to a handler that pays."""
    return case.fault == "bug at" and case.shape.is_naive


def _wrong_end(case: Case, books: Books) -> Iterator[Problem]:
    if books.status == HELD_FOR_GOOD and _has_handled_bug(case):
        is_planned = "refund a" in books.effects.values()  # no rollback takes that back
    elif case.shape.dies_of is not None:
        is_planned = books.status == "dead" and case.shape.dies_of in books.error
    else:
        is_planned = books.status == "done" or (books.status == "cancelled" and books.is_cancelled)
    if not (is_planned or (books.is_sold_out and books.error.endswith((": sold out", ": look flaky")))):
        yield Problem(f"the job is {books.status}: {books.error:.200}".removesuffix(": "))


def _unsettled(counts: Counter[str]) -> Iterator[Problem]:
    parts = {each.partition(" ")[2] for each in counts if verb_of(each) in ("charge", "ship", "refund")}
    for part in sorted(parts):
        charged, shipped, refunded = (counts[f"{verb} {part}"] for verb in ("charge", "ship", "refund"))
        if not charged:
            yield Problem(f"{part} is {'shipped' if shipped else 'refunded'} without a charge")
        elif shipped and refunded:
            yield Problem(f"{part} is shipped and refunded", f"ship {part}")
        elif not (shipped or refunded):
            yield Problem(f"{part} is neither shipped nor refunded", f"charge {part}")


def _owed(case: Case, books: Books) -> list[str]:
    owed = [*case.shape.owes, *(call for call in case.shape.path if verb_of(call) in ("charge", "pay"))]
    if case.shape.by_send_or_add:
        owed += [f"book {message}" for message in sorted(books.accepted)]
    return owed


def _is_named(case: Case, problem: Problem, books: Books) -> bool:
    if problem.not_undone is None:
        return False
    names = [books.step_names.get(problem.not_undone, problem.not_undone)]
    if case.has_kill and case.fault not in LATE_KILLS and problem.not_undone == case.place:
        names.append(UNNAMED)
    return all(
        any(name in text.rpartition(WARNING)[0] for text in texts for name in names)
        for texts in (books.logged, books.timeline_errors, books.on_home)
    )
