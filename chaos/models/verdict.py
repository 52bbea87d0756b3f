"""Judges a run by comparing the members' notes with the store's final content."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Literal, NamedTuple

import msgspec

from chaos.models.member import GO, Effect, Note, sleep_s
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults, describe_faults

Finding = tuple[Literal["lost", "duplicated", "violations"], str]

_SLACK_S = 0.01
"""A wait counts whole milliseconds of the time of day, and the verdict uses the monotonic clock."""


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


class Jump(msgspec.Struct, tag=True):
    """A jump of a program's time of day. `has_limit`: whether a wrong clock stops its writes."""

    member: str
    ahead_s: int
    has_limit: bool
    is_at_start: bool
    at_s: float = msgspec.field(default_factory=time.monotonic)


class Run(msgspec.Struct):
    """The results of a run, before they are judged."""

    seed: int
    faults: Counter[str]
    notes: list[Note] = []
    errors: list[str] = []
    stored: dict[str, Person] = {}
    effects: list[Effect] = []
    jumps: list[Jump] = []
    postponed: list[str] = []
    """The questions with a job that was due in more than a day when the programs had ended."""
    archive: list[str] = []
    """The messages of the keeper's conversation."""
    archived_jobs: dict[str, str] = {}
    """The data of the keeper's jobs, by id."""


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json. Those that `chaos.live.verdict.Verdict` also has mean the same."""

    scenario: str = "models"
    seed: int
    valid: bool | None
    """None: the run was too short to forget anybody, to answer a question, or to keep an entry."""
    operations: int
    acknowledged: int
    """Logins, questions and forgets."""
    lost: int
    duplicated: int
    """Also steps that ran again without an excuse."""
    violations: int
    """Forgotten people of whom something is left, questions that were stored without their job, and jobs that
    a wrong clock has woken early, postponed, or given an error."""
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
    jumps: dict[str, int]
    """The jumps of clocks: "ahead" or "behind", "with a limit" or "without", and those "at a start"."""
    refused: int
    """The members' calls that were refused for a wrong clock."""
    kept: int
    """The entries that the keeper has written."""
    reasons: list[str]


def judge(run: Run) -> Verdict:
    """Return the verdict of a run."""
    notes: dict[str, list[Note]] = defaultdict(list)
    for note in run.notes:
        notes[note.person].append(note)
    found = [each for name, stored in run.stored.items() for each in _findings(name, notes[name], stored)]
    found += _repeats_without_excuse(run.effects)
    found += _wrong_timers(run)
    found += _lost_entries(run)
    begun = Counter(effect.question for effect in run.effects if effect.kind == "began")
    counts, kinds = Counter(kind for kind, _ in found), Counter(note.kind for note in run.notes)
    jobs = [job for stored in run.stored.values() for job in stored.jobs]
    has_done_all = jobs and begun and kinds["forgot"] and kinds["kept"]
    return Verdict(
        seed=run.seed,
        valid=False if found or run.errors else True if has_done_all else None,
        operations=len(run.notes),
        acknowledged=kinds["logged in"] + kinds["asked"] + kinds["forgot"],
        lost=counts["lost"],
        duplicated=counts["duplicated"],
        violations=counts["violations"],
        errors=len(run.errors),
        faults=count_faults(run.faults.elements()),
        jobs=len(jobs),
        jobs_repeated=sum(job.tries > 1 for job in jobs),
        steps_begun=begun.total(),
        steps_returned=sum(effect.kind == "returned" for effect in run.effects),
        steps_repeated=begun.total() - len(begun),
        forgotten=kinds["forgot"],
        jumps={
            "ahead": sum(jump.ahead_s > 0 for jump in run.jumps),
            "behind": sum(jump.ahead_s < 0 for jump in run.jumps),
            "with a limit": sum(jump.has_limit for jump in run.jumps),
            "without": sum(not jump.has_limit for jump in run.jumps),
            "at a start": sum(jump.is_at_start for jump in run.jumps),
        },
        refused=sum(effect.kind == "refused" for effect in run.effects),
        kept=kinds["kept"],
        reasons=[*run.errors, *(reason for _, reason in found)][:REASONS_MAX],
    )


def _wrong_timers(run: Run) -> Iterator[Finding]:
    for question in run.postponed:
        yield "violations", f"a job of {question} was postponed by more than a day"
    first_s: dict[tuple[str, str], float] = {}
    for effect in sorted(run.effects, key=lambda effect: effect.at_s):
        first_s.setdefault((effect.kind, effect.question), effect.at_s)
    for (kind, question), at_s in first_s.items():
        if kind == "woke":
            early_s = first_s["sleeping", question] + sleep_s(question) - at_s
            if early_s > _SLACK_S:
                yield "violations", f"the sleep of {question} ended {early_s:.2f} s early"


def _lost_entries(run: Run) -> Iterator[Finding]:
    copies = Counter(run.archive)
    for entry in (note.value for note in run.notes if note.kind == "kept"):
        if copies[entry] != 1:
            yield "duplicated" if copies[entry] else "lost", f"the archive has {entry} {copies[entry]} times"
        if run.archived_jobs.get(entry) != entry:
            yield "lost", f"the kept job {entry} is {run.archived_jobs.get(entry, 'missing')}"


def _repeats_without_excuse(effects: list[Effect]) -> Iterator[Finding]:
    """A step may begin again only if its member lost the job before the result was known to be stored."""
    stored = {(effect.question, effect.token) for effect in effects if effect.kind == "stored"}
    of_members = [effect for effect in effects if not effect.question and effect.kind != "refused"]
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
    # A wrong clock stops the member's jobs in the same way, until it is set right.
    if event.kind in ("lost its lease", "set right"):
        return event.at_s > first.at_s
    return event.at_s < again.at_s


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
        if note.kind == "caught":
            yield "violations", f"with a wrong clock, the job of {note.question} has caught {note.value}"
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


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {verdict.acknowledged:,} acknowledged logins, questions and forgets,"
        f" {verdict.lost} lost, {verdict.duplicated} duplicated, {verdict.violations} violations,"
        f" {verdict.errors} errors",
        *verdict.reasons,
        describe_faults(verdict.faults),
        f"{verdict.jobs:,} jobs are kept; {verdict.jobs_repeated} of them took more than one try",
        f"steps began {verdict.steps_begun:,} times and returned {verdict.steps_returned:,} times;"
        f" {verdict.steps_repeated} were repeats",
        f"{verdict.forgotten:,} people were forgotten",
        f"clocks jumped {verdict.jumps['ahead'] + verdict.jumps['behind']} times: "
        + ", ".join(f"{count} {kind}" for kind, count in verdict.jumps.items()),
        f"{verdict.refused:,} calls were refused for a clock; the keeper wrote {verdict.kept:,} entries",
    ]
    return "\n  ".join(lines)
