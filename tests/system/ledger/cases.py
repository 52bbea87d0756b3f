"""Enumerates the cases: a shape, at most one edit of its code, and at most one fault.

Unchanged code gets each fault at each place. Each edit is deployed at each wait after the edited call: alone,
with a cancel that the new code meets, and after a cancel that the old code has begun to handle.

Each edit is also deployed after a kill in the edited step, or in the next one with an effect. The kill comes
early, or once the step is recorded as running. A cancel may follow. An added step may fail for good.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from tests.system.ledger import races, sizes, trips  # noqa: F401 - they register their shapes
from tests.system.ledger.shapes import SHAPES, Shape

ADDITIONS = ("add a step before", "add a flaky step before", "add a wait before", "add a child before")
FAILING = "add a failing step before"
EDITS = (
    *ADDITIONS,
    FAILING,
    "remove",
    "rename",
    "swap",
    "nest",
    "un-nest",
    "make a child of",
    "rename the error of",
)
KILLS = ("kill before", "kill after")
CANCELS = ("cancel at", "kill and cancel before", "kill and cancel after")
KILL_AS_CANCEL_LANDS = "cancel, and kill as it lands, at"
LATE_KILLS = ("kill long after", "kill and cancel long after")
"""These wait until the step is recorded as running."""
OTHER_FAULTS = ("late worker at", "restore at", "bug at", "message during", "retry at")
FAULTS = (*CANCELS, KILL_AS_CANCEL_LANDS, *KILLS, *LATE_KILLS, *OTHER_FAULTS)
KILL = "the kill"
"""The place of a deploy that replaces the killed worker."""
START = "the start"
"""The place before the first worker."""


@dataclass(frozen=True)
class Case:
    """One run of a shape."""

    shape: Shape
    edit: str = ""
    edited: str = ""
    """The call that the edit applies to."""
    deploy: str = ""
    """The wait at which the new code comes, with its edit or its bug."""
    fault: str = ""
    place: str = ""
    """The call at which the fault strikes."""

    @property
    def name(self) -> str:
        deploy = self.deploy and f"deploy at {self.deploy}"
        parts = self.shape.name, f"{self.edit} {self.edited}", deploy, f"{self.fault} {self.place}"
        if not (self.edit or self.fault):
            return f"{self.shape.name} | undisturbed"
        return " | ".join(filter(str.strip, parts))

    @property
    def has_cancel(self) -> bool:
        return "cancel" in self.fault

    @property
    def adds_failure(self) -> bool:
        """Whether a handler gets the error of an added step. `except Exception` also gets a passing one."""
        is_caught = self.shape.is_naive and self.edited != self.shape.path[0]
        return self.edit == FAILING or (self.edit == "add a flaky step before" and is_caught)

    @property
    def has_kill(self) -> bool:
        return "kill" in self.fault

    @property
    def may_answer_yes(self) -> bool:
        """Whether yes is the true answer to a hold: a call was only added, and no race depends on it."""
        return self.edit in (*ADDITIONS, FAILING) and not self.shape.racing

    @property
    def renames_payment(self) -> bool:
        """Whether the edit gives a payment another idempotency key."""
        return self.edit in ("rename", "make a child of") and is_payment(self.edited)

    @property
    def has_harmless_edit(self) -> bool:
        """Whether there is an edit, and it changes no payment's key, no handler's course and no race."""
        is_risky = self.renames_payment or self.edited in self.shape.racing
        return self.edit not in ("", FAILING, "rename the error of") and not is_risky


def verb_of(call: str) -> str:
    return call.partition(" ")[0]


def is_wait(call: str) -> bool:
    return verb_of(call) == "wait"


def is_step(call: str) -> bool:
    return verb_of(call) not in ("wait", "block")


def is_payment(call: str) -> bool:
    return is_step(call) and verb_of(call) not in ("note", "look")


def all_cases() -> list[Case]:
    """Return all cases, always in the same order."""
    return [
        case
        for shape in SHAPES.values()
        for case in (
            Case(shape),
            *_faults(shape),
            *_bugs(shape),
            *_deploys(shape),
            *_deploys_after_kills(shape),
        )
    ]


def quick_cases(cases: list[Case]) -> list[Case]:
    """Return few cases that have each shape, each edit and each fault."""
    chosen: dict[Case, None] = {}
    traits: list[Callable[[Case], object]] = [
        lambda case: case.edit,
        lambda case: case.fault,
        lambda case: case.shape.name,
    ]
    for trait in traits:
        for value in dict.fromkeys(map(trait, cases)):
            if value not in map(trait, chosen):
                shapes = {case.shape.name for case in chosen}
                fitting = [case for case in cases if trait(case) == value]
                fitting = [case for case in fitting if case.shape.name not in shapes] or fitting
                chosen[fitting[len(fitting) // 2]] = None
    return list(chosen)


def sample(cases: list[Case], one_in: int) -> list[Case]:
    """Return a fixed share. The offset moves, because the faults of each edit come in the same order."""
    return [case for at, case in enumerate(cases) if at % one_in == at // one_in % one_in]


def _can_undo(shape: Shape) -> bool:
    return any(verb_of(call) in ("charge", "ship") for call in (*shape.path, *shape.owes))


def _faults(shape: Shape) -> Iterator[Case]:
    for call in shape.path:
        faults = []
        if is_step(call):
            faults += [*KILLS, *CANCELS * _can_undo(shape), *["message during"] * shape.by_send_or_add]
        elif is_wait(call):
            faults += [
                "restore at",
                *["cancel at"] * _can_undo(shape),
                *["retry at"] * bool(shape.retry_from),
            ]
        if "cancel at" in faults and not (shape.on_threads or call in shape.in_child):
            faults.append(KILL_AS_CANCEL_LANDS)
        yield from (Case(shape, fault=fault, place=call) for fault in faults)
    if shape.has_deadline:
        yield from (Case(shape, fault="late worker at", place=place) for place in (START, "wait a"))


def _bugs(shape: Shape) -> Iterator[Case]:
    """Yield a bug at each call. It is deployed at the next wait if the replay comes to it, else before."""
    for at, call in enumerate(shape.path):
        later = () if call in shape.unreplayed else shape.path[at:]
        deploy = next(filter(is_wait, (*later, *reversed(shape.path[:at]))), None)
        if deploy is not None and call not in shape.in_child:
            yield Case(shape, deploy=deploy, fault="bug at", place=call)


def _edits(shape: Shape) -> Iterator[tuple[str, str]]:
    for call in shape.edited:
        edits = ["nest", "un-nest"] if verb_of(call) == "block" else list(ADDITIONS)
        if is_step(call):
            edits += ["nest", "un-nest", "make a child of"]
        if verb_of(call) in ("note", "wait") and not shape.by_send_or_add:
            edits.append("remove")
        if is_wait(call) or is_payment(call):
            edits.append("rename")
        yield from ((edit, call) for edit in edits)
    yield from ((FAILING, call) for call in shape.guarded)
    if shape.swapped:
        yield "swap", shape.swapped
    if len(shape.fails) == 1:
        yield "rename the error of", shape.fails[0]


def _deploys(shape: Shape) -> Iterator[Case]:
    path = shape.path
    for edit, edited in _edits(shape):
        later = path[path.index(edited) :] if edited in path else ()
        for wait in filter(is_wait, later):
            case = Case(shape, edit, edited, wait)
            yield case
            if not _can_undo(shape):
                continue
            yield replace(case, fault="cancel at", place=wait)
            following = path[path.index(wait) + 1 :]
            if following and verb_of(following[0]) == "ship" and not (shape.is_naive and case.adds_failure):
                yield replace(case, fault="cancel at", place=following[0])
        for wait in filter(is_wait, shape.handler):
            yield Case(shape, edit, edited, wait, "cancel at", next(filter(is_wait, path)))
            if path[0] == "charge a" and not shape.together:
                yield Case(shape, edit, edited, wait, "cancel at", path[0])


def _deploys_after_kills(shape: Shape) -> Iterator[Case]:
    path = shape.path
    effects = [call for call in path if is_payment(call) and call not in shape.in_child]
    faults = ("kill after", "kill and cancel after", *LATE_KILLS)
    faults = [each for each in faults if "cancel" not in each or _can_undo(shape)]
    for edit, edited in _edits(shape):
        later = [call for call in path[path.index(edited) :] if call in effects] if edited in path else []
        if edited in shape.unreplayed and ("wait" in edit or "child" in edit):
            continue  # a step can't wait
        for place in later[: 1 + (edited in effects)]:
            # The early kill is the harder one, so only the edited step gets the late one, too.
            fitting = (
                each for each in faults if each not in LATE_KILLS or edited == place or edit == FAILING
            )
            yield from (Case(shape, edit, edited, KILL, fault, place) for fault in fitting)
