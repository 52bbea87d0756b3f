"""Judges a run by the members' notes, and by what the store holds at the end."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec

from chaos.checker import Operation, Outcome, check_history
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults, describe_faults
from chaos.values.notes import PLACES, RATE_LIMIT, RATE_PER_S, Begun, Ended, Held, Kind, Lost, Note

CLOCK_ERROR_S = 0.1
"""A client with a wrong clock knows the store's time only to within the duration of a request."""


class Fault(msgspec.Struct, tag=True):
    """A fault. By `until_ns`, each of the `members` must have worked again."""

    name: str
    began_ns: int
    healed_ns: int
    until_ns: int
    members: list[int]
    """The first is the one that can be cut off or delayed."""


class Run(msgspec.Struct):
    """The results of a run, before they are judged."""

    seed: int
    faults: list[Fault] = []
    notes: list[Note] = []
    hits: int = 0
    updates: int = 0
    """These two are the totals at the end."""
    credits: list[int] = []
    """Each value that the store has had."""
    errors: list[str] = []


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json."""

    scenario: str = "values"
    seed: int
    valid: bool | None
    """None: nothing was violated, but the run has not exercised every check."""
    violations: int
    errors: int
    faults: dict[str, dict[str, int]]
    calls: dict[str, dict[str, int]]
    """For each kind of call, the number of each outcome."""
    holds: int
    holders_max: int
    places_lost: int
    reasons: list[str]


class _Call(NamedTuple):
    member: int
    kind: Kind
    amount: int
    began_ns: int
    outcome: str
    total: int
    ended_ns: float
    """Infinite if the outcome is unknown."""


def _calls(notes: Sequence[Note]) -> list[_Call]:
    ends = {note.id: note for note in notes if isinstance(note, Ended) and note.outcome != "unknown"}
    found = []
    for note in notes:
        if isinstance(note, Begun):
            end = ends.get(note.id)
            outcome = ("unknown", 0, math.inf) if end is None else (end.outcome, end.total, end.at_ns)
            found.append(_Call(note.id[0], note.kind, note.amount, note.at_ns, *outcome))
    return found


def judge(run: Run) -> Verdict:
    """Return the verdict of a run."""
    calls = _calls(run.notes)
    outcomes = Counter((call.kind, call.outcome) for call in calls)
    held = [note for note in run.notes if isinstance(note, Held)]
    holders_max = _holders_max(held)
    lost = sum(isinstance(note, Lost) for note in run.notes)
    found = [
        *_wrong_counts("the counter", [call for call in calls if call.kind in ("add", "read")], run.hits),
        *_wrong_counts("the mapping", [call for call in calls if call.kind == "update"], run.updates),
        *_wrong_credits([call for call in calls if call.kind == "credit"], run.credits),
        *_wrong_rates([call for call in calls if (call.kind, call.outcome) == ("take", "ok")]),
        *[f"the semaphore had {holders_max} holders, and has {PLACES} places"] * (holders_max > PLACES),
        *(reason for fault in run.faults for reason in stalls(fault, run.notes)),
    ]
    exercised = {
        "fault": bool(run.faults),
        "add with an unknown outcome": outcomes["add", "unknown"] > 0,
        "refusal by at_least": outcomes["credit", "refused"] > 0,
        "refusal by the rate limit": outcomes["take", "refused"] > 0,
        "full semaphore": holders_max >= PLACES,
        "lost place": lost > 0,
    }
    gaps = [f"the run had no {what}" for what, happened in exercised.items() if not happened]
    counts: dict[str, dict[str, int]] = {}
    for (kind, outcome), count in sorted(outcomes.items()):
        counts.setdefault(kind, {})[outcome] = count
    return Verdict(
        seed=run.seed,
        valid=False if found or run.errors else None if gaps else True,
        violations=len(found),
        errors=len(run.errors),
        faults=count_faults(fault.name for fault in run.faults),
        calls=counts,
        holds=len({note.token for note in held}),
        holders_max=holders_max,
        places_lost=lost,
        reasons=[*run.errors, *found, *gaps][:REASONS_MAX],
    )


def _wrong_counts(what: str, calls: list[_Call], last_total: int) -> Iterator[str]:
    """Judge a number that goes up by one. The checker knows adds without results, so an add that returns
    a total is an add and a read. Beyond that, each total must be new.
    """
    done = [call for call in calls if call.outcome == "ok"]
    adds = [call for call in done if call.kind != "read"]
    for total, count in Counter(call.total for call in adds).items():
        if count > 1:
            yield f"{what} gave the total {total} to {count} calls"
    ends = iter(sorted(done, key=lambda call: call.ended_ns))
    highest, end = 0, next(ends, None)
    for call in sorted(adds, key=lambda call: call.began_ns):
        while end is not None and end.ended_ns < call.began_ns:
            highest, end = max(highest, end.total), next(ends, None)
        if call.total <= highest:
            yield f"{what} gave an add the total {call.total}, though it had been at {highest} before"
    last_ns = 1 + max(
        (call.began_ns if call.outcome == "unknown" else call.ended_ns for call in calls), default=0
    )
    history = [Operation(0, "read", what, last_total, int(last_ns), int(last_ns), "ok")]
    history += (_operation(what, call, is_add=False) for call in done)
    history += (_operation(what, call, is_add=True) for call in calls if call.kind != "read")
    for key in check_history(history, "counter").keys.values():
        if key.outcome is not Outcome.VALID:
            yield f"the history of {what} is not linearizable: {key.window and key.window.reason}"


def _operation(key: str, call: _Call, *, is_add: bool) -> Operation:
    operation = Operation(
        call.member, "add" if is_add else "read", key, 1 if is_add else call.total, call.began_ns
    )
    if call.outcome != "unknown":
        operation.end_ns = int(call.ended_ns)
        operation.outcome = "ok" if call.outcome == "ok" else "fail"
    return operation


def _wrong_credits(calls: list[_Call], stored: list[int]) -> Iterator[str]:
    done = [call for call in calls if call.outcome == "ok"]
    lowest = min([*stored, *(call.total for call in done)], default=0)
    if lowest < 0:
        yield f"the credits fell to {lowest}, despite at_least=0"
    certain = sum(call.amount for call in done)
    unknown = [call.amount for call in calls if call.outcome == "unknown"]
    least = certain + sum(amount for amount in unknown if amount < 0)
    most = certain + sum(amount for amount in unknown if amount > 0)
    if stored and not least <= stored[-1] <= most:
        yield f"the credits ended at {stored[-1]}, but the calls add up to between {least} and {most}"


def _wrong_rates(taken: list[_Call]) -> Iterator[str]:
    """Compare each span of time with the tokens of the calls that lie wholly within it."""
    by_end = sorted(taken, key=lambda call: call.ended_ns)
    for first in taken:
        within = [call for call in by_end if call.began_ns >= first.began_ns]
        for last, tokens in zip(within, accumulate(call.amount for call in within), strict=True):
            span_s = (last.ended_ns - first.began_ns) / 1e9
            if tokens > RATE_LIMIT + (span_s + CLOCK_ERROR_S) * RATE_LIMIT / RATE_PER_S:
                yield f"the rate limit gave {tokens} tokens in {span_s:.2f} s, which is above its bound"
                return


def _holders_max(held: Iterable[Held]) -> int:
    """Return the most holders at one time. A token held its place from its first note to its last."""
    times: dict[int, list[int]] = {}
    for note in held:
        times.setdefault(note.token, []).append(note.at_ns)
    steps = sorted(step for each in times.values() for step in ((min(each), 0, 1), (max(each), 1, -1)))
    return max(accumulate(change for _, _, change in steps), default=0)


def stalls(fault: Fault, notes: Sequence[Note]) -> Iterator[str]:
    """Yield what has not worked after a fault. Values that stand still would pass the other checks."""
    done = [call for call in _calls(notes) if call.outcome == "ok"]
    after = range(fault.healed_ns, fault.until_ns)
    worked = {(call.member, call.kind) for call in done if call.began_ns in after}
    holders = {note.member for note in notes if isinstance(note, Held) and note.at_ns in after}
    for member in fault.members:
        for kind in "add", "update", "credit", "take":
            if (member, kind) not in worked:
                yield f"after {fault.name!r}, no {kind} of member {member} succeeded"
        if member not in holders:
            yield f"after {fault.name!r}, member {member} got no place"
    if fault.name == "delay a member":
        half_ns = (fault.began_ns + fault.healed_ns) // 2
        adds = (call for call in done if (call.member, call.kind) == (fault.members[0], "add"))
        if not any(half_ns < call.ended_ns < fault.healed_ns for call in adds):
            yield f"member {fault.members[0]} starved while it was farther from the nodes than the others"


def summary(verdict: Verdict) -> str:
    """Return the verdict as a few lines of text."""
    lines = [
        f"{WORDS[verdict.valid]}: {verdict.violations} violations, {verdict.errors} errors",
        *verdict.reasons,
        describe_faults(verdict.faults),
        *(
            f"{kind}: " + ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items())
            for kind, counts in verdict.calls.items()
        ),
        f"semaphore: {verdict.holds:,} holds, at most {verdict.holders_max} at once in {PLACES} places,"
        f" {verdict.places_lost} lost",
    ]
    return "\n  ".join(lines)
