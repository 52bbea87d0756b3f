"""Judges a run by comparing the members' notes with each other, and with the store's final content."""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, TypeVar

import msgspec

from chaos.folder.member import Added, AnyNote, Failed, Held, Note, Ran, Saw, Watching, Wrote
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults, describe_faults

STALL_MS = 30_000
"""If the lock or a job stands still for this long, ten times the TTL, a dead holder's lease did not end."""

N = TypeVar("N", bound=Note)


class Fault(NamedTuple):
    """A member was killed, or told to close."""

    member: int
    at_ns: int
    kind: Literal["kill", "close"]
    was_host: bool


class Stored(NamedTuple):
    """A key at the end: the revision of its last put, and the number of its puts."""

    revision: int
    version: int


class Run(msgspec.Struct):
    """The results of a run, before they are judged."""

    seed: int
    began_ns: int
    ended_ns: int
    """When the faults ended."""
    faults: list[Fault]
    notes: list[AnyNote]
    """In the order of their times."""
    errors: list[str]
    """What went wrong outside of the members' calls."""
    stored: dict[str, Stored] = {}
    results: dict[str, int] = {}
    """The jobs that are done."""

    def noted(self, kind: type[N]) -> list[N]:
        """Return the notes of one kind."""
        return [note for note in self.notes if isinstance(note, kind)]


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json. Those that `chaos.live.verdict.Verdict` also has mean the same."""

    scenario: str = "folder"
    seed: int
    valid: bool | None
    operations: int
    """All notes of the members."""
    acknowledged: int
    lost: int
    duplicated: int
    violations: int
    """Wrong watches, lock holders and jobs."""
    unknown: int = 0
    """Always 0, since this verdict takes no search."""
    errors: int
    """Errors of members that were not killed before."""
    faults: dict[str, dict[str, int]]
    unavailable_ms: dict[str, float]
    """The longest put of a survivor at each change of host: `p50`, `p99`, `max`."""
    watched: int
    """Changes that watches delivered."""
    lock_holders: int
    lock_pause_ms: float
    """The longest time during the faults in which no living member held the lock."""
    jobs: int
    jobs_repeated: int
    """Jobs that began again after their worker had gone."""
    job_wait_ms: float
    """The longest time from adding a job to the start of its last attempt."""
    reasons: list[str]


def judge(run: Run) -> Verdict:
    """Return the verdict on a run."""
    writes, held, added = run.noted(Wrote), run.noted(Held), run.noted(Added)
    lost = [f"{each.key} was acknowledged, and is lost" for each in writes if each.key not in run.stored]
    doubled = list(_doubled(run))
    errors = [f"member {each.member} got {each.error}" for each in run.noted(Failed)] + run.errors
    attempts: dict[str, list[Ran]] = defaultdict(list)
    for attempt in run.noted(Ran):
        attempts[attempt.job].append(attempt)
    violations = [*_wrong_watches(run), *_wrong_holders(held), *_wrong_jobs(run, attempts)]
    times = [run.began_ns, *(it.at_ns for it in held if run.began_ns < it.at_ns < run.ended_ns), run.ended_ns]
    lock_pause_ms = max(later - earlier for earlier, later in itertools.pairwise(times)) / 1e6
    waits = (attempts[each.job][-1].at_ns - each.at_ns for each in added if each.job in attempts)
    job_wait_ms = max(waits, default=0) / 1e6
    for what, wait_ms in (("the lock", lock_pause_ms), ("a job", job_wait_ms)):
        if wait_ms > STALL_MS:
            violations.append(f"{what} stood still for {wait_ms:.0f} ms; the limit is {STALL_MS}")
    reasons = [*errors, *lost, *doubled, *violations]
    valid: bool | None = not reasons
    if valid and not (writes and held and added and any(fault.was_host for fault in run.faults)):
        valid, reasons = None, ["the run lacks writes, lock holders, jobs or a change of host"]
    kinds = [f"{fault.kind} {'host' if fault.was_host else 'guest'}" for fault in run.faults]
    return Verdict(
        seed=run.seed,
        valid=valid,
        operations=len(run.notes),
        acknowledged=len(writes),
        lost=len(lost),
        duplicated=len(doubled),
        violations=len(violations),
        errors=len(errors),
        faults=count_faults(sorted(kinds)),
        unavailable_ms=_waits(run),
        watched=len(run.noted(Saw)),
        lock_holders=len({each.token for each in held}),
        lock_pause_ms=round(lock_pause_ms),
        jobs=len(run.results),
        jobs_repeated=sum(len(each) > 1 for each in attempts.values()),
        job_wait_ms=round(job_wait_ms),
        reasons=reasons[:REASONS_MAX],
    )


def _doubled(run: Run) -> Iterator[str]:
    """Also check the puts of killed members, which were never acknowledged."""
    acknowledged = {each.key: each.revision for each in run.noted(Wrote)}
    for key, stored in run.stored.items():
        if stored.version > 1:
            yield f"{key} was stored {stored.version} times"
        elif acknowledged.get(key, stored.revision) != stored.revision:
            yield f"{key} was acknowledged at revision {acknowledged[key]}, and stored at {stored.revision}"


def _wrong_watches(run: Run) -> Iterator[str]:
    """A watch must deliver exactly the stored writes from its first revision on, until its member ends."""
    history = sorted((stored.revision, key) for key, stored in run.stored.items())
    seen: dict[int, list[tuple[int, str]]] = defaultdict(list)
    for change in run.noted(Saw):
        seen[change.member].append((change.revision, change.key))
    for watch in run.noted(Watching):
        first, changes = bisect_left(history, (watch.revision, "")), seen[watch.member]
        for got, due in itertools.zip_longest(changes, history[first : first + len(changes)]):
            if got != due:
                yield f"the watch of member {watch.member} delivered {got} in place of {due}"
                break


def _wrong_holders(held: Sequence[Held]) -> Iterator[str]:
    """By the machine's clock, each holder's notes must come in one piece, and the tokens must grow.

    If two members hold the lock at once, their notes alternate, and so a token falls or has two members.
    """
    for earlier, later in itertools.pairwise(held):
        if later.token < earlier.token or (later.token == earlier.token and later.member != earlier.member):
            yield (
                f"member {later.member} held the lock with token {later.token}"
                f" after member {earlier.member} with token {earlier.token}"
            )


def _wrong_jobs(run: Run, attempts: dict[str, list[Ran]]) -> Iterator[str]:
    """Each job must be done, with the result of its last attempt: none may begin once a result is stored."""
    for job in sorted({each.job for each in run.noted(Added)} | attempts.keys()):
        tokens = [each.token for each in attempts.get(job, [])]
        if job not in run.results:
            yield f"job {job} is not done"
        elif len(set(tokens)) < len(tokens) or run.results[job] != max(tokens, default=None):
            yield f"job {job} has the result of attempt {run.results[job]}, and its attempts were {tokens}"


def _waits(run: Run) -> dict[str, float]:
    changes = [fault for fault in run.faults if fault.was_host]
    times = [fault.at_ns for fault in changes]
    longest_ns = [0] * len(changes)
    for write in run.noted(Wrote):
        # A put counts for the last change before it began, and for those while it was under way.
        for index in range(max(0, bisect_left(times, write.began_ns) - 1), bisect_left(times, write.at_ns)):
            longest_ns[index] = max(longest_ns[index], write.at_ns - write.began_ns)
    ordered = sorted(longest_ns) or [0]
    shares = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    return {
        name: round(ordered[min(len(ordered) - 1, int(share * len(ordered)))] / 1e6, 1)
        for name, share in shares.items()
    }


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    word = WORDS[verdict.valid]
    waits = verdict.unavailable_ms
    lines = [
        f"{word}: {verdict.acknowledged:,} acknowledged writes, {verdict.lost} lost,"
        f" {verdict.duplicated} duplicated, {verdict.violations} violations, {verdict.errors} errors",
        *verdict.reasons,
        describe_faults(verdict.faults),
        f"at a change of host, others waited {waits['p50']:.0f} ms (median), at most {waits['max']:.0f} ms",
        f"watches delivered {verdict.watched:,} changes",
        f"the lock had {verdict.lock_holders:,} holders, and none for at most {verdict.lock_pause_ms:,} ms",
        f"{verdict.jobs:,} jobs are done, {verdict.jobs_repeated} of them after a worker had gone;"
        f" the longest wait was {verdict.job_wait_ms:,} ms",
    ]
    return "\n  ".join(lines)
