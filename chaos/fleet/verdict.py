"""Judges a run by the services' notes, the roll calls, and the store's content at the end."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise, zip_longest
from typing import NamedTuple, TypeVar

import msgspec

from chaos.fleet.member import SETTINGS, TTL_S, Fenced, Held, Lost, Note, Seen, Written
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults

RECOVERY_S_MAX = 2 * TTL_S + 10
HARMLESS_S_MAX = TTL_S / 3
"""A lock must outlast so long a time without a majority. Its last renewal may be a third of the TTL old,
and the last third is for the election and the next renewal.
"""
_Kind = TypeVar("_Kind", bound=Note)


class Outage(msgspec.Struct, tag=True, kw_only=True):
    """A fault, and its effects until at least a TTL after its heal."""

    fault: str
    began_s: float
    ended_s: float
    no_majority_s: float
    back_s: float
    """From the heal to the end of the roll call."""
    absent: list[str]
    """The services and locks that did not answer it."""
    unregistered: list[str]
    """The registrations that were lost, also if they came back."""
    elections: int
    """By how much the term has risen."""
    status_calls: int
    """Those that all nodes have served, including a few of the run's own."""


class Stored(NamedTuple):
    """A key at the end of the run."""

    revision: int
    version: int


class Run(msgspec.Struct):
    """The results of a run, before they are judged. `stored`: None if the run broke off."""

    seed: int
    services: int
    outages: list[Outage] = []
    notes: list[Note] = []
    stored: dict[str, Stored] | None = None
    errors: list[str] = []

    def of_kind(self, kind: type[_Kind]) -> list[_Kind]:
        """Return the notes of one class."""
        return [note for note in self.notes if isinstance(note, kind)]


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json."""

    scenario: str = "fleet"
    seed: int
    valid: bool | None
    """None: nothing was violated, but the run has not exercised every check."""
    violations: int
    errors: int
    faults: dict[str, dict[str, int]]
    services: int
    outages: list[Outage]
    acknowledged: int
    watched: int
    """The changes that all watches together have delivered."""
    lock_holders: int
    locks_lost: int
    """Locks and places in their queues, with or without a cause."""
    reasons: list[str]


def judge(run: Run) -> Verdict:
    """Return the verdict of a run."""
    found = [*_wrong_recoveries(run.outages), *_two_holders(run), *_losses_without_cause(run)]
    if run.stored is not None:
        found += [*_wrong_writes(run, run.stored), *_wrong_watches(run, run.stored)]
    holders = {(held.lock, held.token) for held in run.of_kind(Held)}
    exercised = {
        "election": any(outage.elections for outage in run.outages),
        "acknowledged write": bool(run.of_kind(Written)),
        "change that a watch delivered": bool(run.of_kind(Seen)),
        "second holder of a lock": len(holders) > len({lock for lock, _ in holders}),
    }
    gaps = [f"the run had no {what}" for what, happened in exercised.items() if not happened]
    return Verdict(
        seed=run.seed,
        valid=False if found or run.errors else None if gaps else True,
        violations=len(found),
        errors=len(run.errors),
        faults=count_faults(outage.fault for outage in run.outages),
        services=run.services,
        outages=run.outages,
        acknowledged=len(run.of_kind(Written)),
        watched=len(run.of_kind(Seen)),
        lock_holders=len(holders),
        locks_lost=len(run.of_kind(Lost)),
        reasons=[*run.errors, *found, *gaps][:REASONS_MAX],
    )


def _wrong_recoveries(outages: list[Outage]) -> Iterator[str]:
    for outage in outages:
        after, lost = f"after {outage.fault!r}", outage.unregistered
        if outage.absent:
            yield f"{after}, {len(outage.absent)} did not come back, such as {outage.absent[0]}"
        elif outage.back_s > RECOVERY_S_MAX:
            yield f"{after}, the fleet took {outage.back_s:g} s; the limit is {RECOVERY_S_MAX:g}"
        # No fault here is a cause: the services live, and a cluster without a leader ends no lease.
        if lost:
            yield f"{after}, {len(lost)} registrations were lost, such as {lost[0]}"


def _losses_without_cause(run: Run) -> Iterator[str]:
    locks: dict[str, list[str]] = defaultdict(list)
    for lost in run.of_kind(Lost):
        outage = next((each for each in run.outages if each.began_s <= lost.at_s <= each.ended_s), None)
        if outage is None:
            locks["outside the recorded faults"].append(lost.lock)
        elif outage.no_majority_s <= HARMLESS_S_MAX:
            locks[f"after {outage.fault!r}"].append(lost.lock)
    for when, names in locks.items():
        yield f"{when}, {len(names)} locks were lost, such as {names[0]}"


def _two_holders(run: Run) -> Iterator[str]:
    for first, second in pairwise(sorted(run.of_kind(Held), key=lambda it: (it.lock, it.token, it.until_s))):
        if first.lock == second.lock and first.token != second.token and second.since_s < first.until_s:
            yield f"holder {second.token} had the lock {first.lock} before holder {first.token} had ended"
    for before, write in pairwise(sorted(run.of_kind(Fenced), key=lambda it: (it.lock, it.revision))):
        if before.lock == write.lock and write.token < before.token:
            yield f"holder {write.token} of the lock {write.lock} wrote after holder {before.token}"


def _wrong_writes(run: Run, stored: dict[str, Stored]) -> Iterator[str]:
    for write in run.of_kind(Written):
        if write.key not in stored or stored[write.key].revision != write.revision:
            yield f"the store lacks the acknowledged put of {write.key} at revision {write.revision}"
    for key, its in stored.items():
        if its.version != 1:
            yield f"one put of {key} was applied {its.version} times"


def _wrong_watches(run: Run, stored: dict[str, Stored]) -> Iterator[str]:
    changes = sorted((its.revision, key) for key, its in stored.items() if key.startswith(SETTINGS))
    delivered = defaultdict(list)
    for seen in run.of_kind(Seen):
        delivered[seen.service].append((seen.revision, seen.key))
    for service in range(run.services):
        for got, due in zip_longest(delivered[service], changes, fillvalue="nothing"):
            if got != due:
                yield f"the watch of service {service} delivered {got}, when {due} was next"
                break


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {verdict.services} services, {len(verdict.outages)} outages,"
        f" {verdict.violations} violations, {verdict.errors} errors",
        *verdict.reasons,
        f"{verdict.acknowledged:,} writes were acknowledged; watches delivered {verdict.watched:,} changes",
        f"locks had {verdict.lock_holders:,} holders; {verdict.locks_lost} locks or places were lost",
        f"the fleet after each heal (limit: {RECOVERY_S_MAX:g} s):",
    ]
    lines += [
        f"  {each.fault}: {'not back' if each.absent else 'back'} after {each.back_s:.1f} s;"
        f" elections: {each.elections};"
        f" status calls: {each.status_calls:,} in {each.ended_s - each.began_s:.0f} s"
        for each in verdict.outages
    ]
    return "\n  ".join(lines)
