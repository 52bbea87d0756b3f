"""Judges a run by comparing the members' notes with the store's final content."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Literal, NamedTuple

import msgspec

from chaos.folder.verdict import REASONS_MAX
from chaos.models.member import GO, Effect, Note

Finding = tuple[Literal["lost", "duplicated", "violations"], str]


class StoredJob(NamedTuple):
    """A job at the end. `answer`: None unless it is done."""

    question: str
    answer: str | None
    tries: int


class Person(NamedTuple):
    """What the store has of a person at the end. `sessions`: the name in each."""

    messages: list[str]
    jobs: list[StoredJob]
    sessions: list[str]


class Run(msgspec.Struct):
    """The results of a run, before they are judged."""

    seed: int
    faults: Counter[str]
    notes: list[Note] = []
    errors: list[str] = []
    stored: dict[str, Person] = {}
    effects: list[Effect] = []


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json. Those that `chaos.live.verdict.Verdict` also has mean the same."""

    scenario: str = "models"
    seed: int
    valid: bool | None
    """None: the run was too short to forget anybody, or to answer a question."""
    operations: int
    acknowledged: int
    """Logins, questions and forgets."""
    lost: int
    duplicated: int
    """Also steps that ran again without an excuse."""
    violations: int
    """Forgotten people of whom something is left, and questions that were stored without their job."""
    unknown: int = 0
    errors: int
    faults: dict[str, dict[str, int]]
    jobs: int
    jobs_repeated: int
    steps_begun: int
    steps_returned: int
    steps_repeated: int
    """How often a step began again, with or without an excuse."""
    forgotten: int
    reasons: list[str]


def judge(run: Run) -> Verdict:
    """Return the verdict of a run."""
    notes: dict[str, list[Note]] = defaultdict(list)
    for note in run.notes:
        notes[note.person].append(note)
    found = [each for name, stored in run.stored.items() for each in _findings(name, notes[name], stored)]
    found += _repeats_without_excuse(run.effects)
    begun = Counter(effect.question for effect in run.effects if effect.kind == "began")
    counts, kinds = Counter(kind for kind, _ in found), Counter(note.kind for note in run.notes)
    jobs = [job for stored in run.stored.values() for job in stored.jobs]
    return Verdict(
        seed=run.seed,
        valid=False if found or run.errors else True if jobs and begun and kinds["forgot"] else None,
        operations=len(run.notes),
        acknowledged=kinds["logged in"] + kinds["asked"] + kinds["forgot"],
        lost=counts["lost"],
        duplicated=counts["duplicated"],
        violations=counts["violations"],
        errors=len(run.errors),
        faults={kind: {"installed": n, "skipped": 0, "indeterminate": 0} for kind, n in run.faults.items()},
        jobs=len(jobs),
        jobs_repeated=sum(job.tries > 1 for job in jobs),
        steps_begun=begun.total(),
        steps_returned=sum(effect.kind == "returned" for effect in run.effects),
        steps_repeated=begun.total() - len(begun),
        forgotten=kinds["forgot"],
        reasons=[*run.errors, *(reason for _, reason in found)][:REASONS_MAX],
    )


def _repeats_without_excuse(effects: list[Effect]) -> Iterator[Finding]:
    """A step may begin again only if its member lost the job before the result was known to be stored."""
    stored = {(effect.question, effect.token) for effect in effects if effect.kind == "stored"}
    of_members = [effect for effect in effects if not effect.question]
    begun = [effect for effect in effects if effect.kind == "began"]
    for first, again in pairwise(sorted(begun, key=lambda effect: (effect.question, effect.token))):
        if first.question != again.question:
            continue
        if (first.question, first.token) in stored:
            yield "duplicated", f"the step of {first.question} began again after its result was stored"
        elif not any(_excuses(event, first, again) for event in of_members):
            yield (
                "duplicated",
                f"the step of {first.question} began again, though member {first.member} lived",
            )


def _excuses(event: Effect, first: Effect, again: Effect) -> bool:
    if event.member != first.member:
        return False
    # A worker may learn of a lost lease only after another one has taken its job.
    return event.at_s > first.at_s if event.kind == "lost its lease" else event.at_s < again.at_s


def _findings(name: str, notes: list[Note], stored: Person) -> Iterator[Finding]:
    kinds, is_gone = {note.kind for note in notes}, not any(stored)
    if "forgot" in kinds and not is_gone:
        yield "violations", f"{name} was forgotten, but the store has {stored}"
    if "forgot" in kinds or (
        "forgetting" in kinds and is_gone
    ):  # a forget that was cut off does all or nothing
        return
    if stored.sessions != [name]:
        yield (
            "duplicated" if len(stored.sessions) > 1 else "lost",
            f"{name} has the sessions {stored.sessions}",
        )
    questions = [text for text in stored.messages if text.startswith(name)]
    for note in notes:
        if note.kind == "asked" and note.question not in questions:
            yield "lost", f"question {note.question} is missing"
        if note.kind == "received" and note.value != GO:
            yield "duplicated", f"the job of {note.question} has taken the messages {note.value!r}"
    if len(set(stored.messages)) < len(stored.messages):
        yield "duplicated", f"{name} has a message twice: {stored.messages}"
    if questions != sorted(job.question for job in stored.jobs):
        yield "violations", f"{name} has the questions {questions}, but the jobs {stored.jobs}"
    for job in stored.jobs:
        answers = {note.value for note in notes if note.kind == "stepped" and note.question == job.question}
        if job.answer not in stored.messages:
            yield "lost", f"question {job.question} has no answer"
        elif answers != {job.answer}:
            yield "duplicated", f"the step of {job.question} has had the results {sorted(answers)}"
