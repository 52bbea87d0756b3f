"""Judges a run by the registry after each heal, and by the store's content at each revision."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import msgspec

from chaos.discovery.member import TTL_S, Refused, View
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults

RECOVERY_S_MAX = 2 * TTL_S + 10


class Look(NamedTuple):
    """A linearizable read of the registry. `after_s`: from the heal to the answer."""

    after_s: float
    revision: int
    missing: list[str]
    dead: list[str]


class Outage(msgspec.Struct, tag=True):
    """A fault, the members that lived after its heal, and the reads until `RECOVERY_S_MAX` had passed."""

    fault: str
    length_s: float
    members: list[int]
    looks: list[Look]


class Write(msgspec.Struct, tag=True):
    """A stored fenced write. `leader`: the token of the election's oldest key at that revision, or 0."""

    revision: int
    token: int
    leader: int


class Run(msgspec.Struct):
    """The results of a run, before they are judged."""

    seed: int
    outages: list[Outage] = []
    notes: list[View | Refused] = []
    writes: list[Write] = []
    digests: dict[int, str] = {}
    """The digest of the mirrored keys at each revision."""
    restored: int = 0
    errors: list[str] = []


class Recovery(msgspec.Struct):
    """The time from a heal until the registry was right, and stayed so. None: it was wrong at the end."""

    fault: str
    outage_s: float
    complete_s: float | None
    """It had all live services."""
    exact_s: float | None
    """It also had no others."""


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json."""

    scenario: str = "discovery"
    seed: int
    valid: bool | None
    """None: nothing was violated, but the run has not exercised every check."""
    violations: int
    errors: int
    faults: dict[str, dict[str, int]]
    recoveries: list[Recovery]
    restored: int
    """How often a service's key came back after it had gone."""
    leaders: int
    writes: int
    refused: int
    """Writes of former leaders that the fence has stopped."""
    views: int
    reasons: list[str]


def judge(run: Run) -> Verdict:
    """Return the verdict of a run."""
    views = [note for note in run.notes if isinstance(note, View)]
    refused = sum(isinstance(note, Refused) for note in run.notes)
    leaders = len({write.token for write in run.writes})
    found = [
        *_wrong_registries(run.outages),
        *_stalls(run, views),
        *_wrong_writes(run.writes),
        *_wrong_views(views, run.digests),
    ]
    exercised = {
        "outage": bool(run.outages),
        "registration that came back": run.restored > 0,
        "second leader": leaders > 1,
        "refused write of a former leader": refused > 0,
        "view by snapshot()": any(view.call == "snapshot" for view in views),
        "view by items()": any(view.call == "items" for view in views),
    }
    gaps = [f"the run had no {what}" for what, happened in exercised.items() if not happened]
    return Verdict(
        seed=run.seed,
        valid=False if found or run.errors else None if gaps else True,
        violations=len(found),
        errors=len(run.errors),
        faults=count_faults(outage.fault for outage in run.outages),
        recoveries=[_recovery(outage) for outage in run.outages],
        restored=run.restored,
        leaders=leaders,
        writes=len(run.writes),
        refused=refused,
        views=len(views),
        reasons=[*run.errors, *found, *gaps][:REASONS_MAX],
    )


def _recovery(outage: Outage) -> Recovery:
    # A registry can be right just after a heal and empty a TTL later, so count back from the end.
    recovery, is_exact = Recovery(outage.fault, outage.length_s, None, None), True
    for look in reversed(outage.looks):
        if look.missing:
            break
        recovery.complete_s = look.after_s
        is_exact = is_exact and not look.dead
        if is_exact:
            recovery.exact_s = look.after_s
    return recovery


def _wrong_registries(outages: list[Outage]) -> Iterator[str]:
    for outage in outages:
        exact_s, last = _recovery(outage).exact_s, outage.looks[-1]
        if exact_s is None:
            yield f"after {outage.fault!r}, the registry lacks {last.missing}, and has the dead {last.dead}"
        elif exact_s > RECOVERY_S_MAX:
            yield f"after {outage.fault!r}, the registry took {exact_s:g} s; the limit is {RECOVERY_S_MAX:g}"


def _stalls(run: Run, views: list[View]) -> Iterator[str]:
    """An election or a mirror that stands still would pass the other checks."""
    for outage in run.outages:
        revisions = range(outage.looks[0].revision + 1, outage.looks[-1].revision + 1)
        if not any(write.revision in revisions for write in run.writes):
            yield f"after {outage.fault!r}, no leader wrote"
        following = {view.member for view in views if view.revision in revisions}
        for member in sorted(set(outage.members) - following):
            yield f"after {outage.fault!r}, the mirror of member {member} stood still"


def _wrong_writes(writes: list[Write]) -> Iterator[str]:
    for before, write in pairwise(writes):
        if write.token < before.token:
            yield f"leader {write.token} wrote at revision {write.revision}, after leader {before.token}"
    for write in writes:
        if write.token != write.leader:
            yield f"leader {write.token} wrote at revision {write.revision}, when it did not lead"


def _wrong_views(views: list[View], digests: dict[int, str]) -> Iterator[str]:
    last_revisions = {digest: revision for revision, digest in sorted(digests.items())}
    for view in views:
        what = f"{view.call}() of member {view.member} differs from the store at revision {view.revision}"
        if view.call == "snapshot" and digests.get(view.revision) != view.digest:
            yield what
        if view.call == "items" and last_revisions.get(view.digest, -1) < view.revision:
            yield f"{what}, and at each later one"


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {len(verdict.recoveries)} outages, {verdict.violations} violations,"
        f" {verdict.errors} errors",
        *verdict.reasons,
        f"{verdict.leaders} leaders made {verdict.writes:,} fenced writes; {verdict.refused} were refused",
        f"{verdict.views:,} views of mirrors were compared with the store",
        f"{verdict.restored} registrations were lost and came back",
        f"the registry after each heal (limit: {RECOVERY_S_MAX:g} s):",
    ]
    lines += [
        f"  {each.fault}, for {each.outage_s:g} s:"
        f" {_describe('complete', each.complete_s)}, {_describe('exact', each.exact_s)}"
        for each in verdict.recoveries
    ]
    return "\n  ".join(lines)


def _describe(state: str, after_s: float | None) -> str:
    return f"not {state}" if after_s is None else f"{state} after {after_s:.1f} s"
