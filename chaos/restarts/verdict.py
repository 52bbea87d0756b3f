"""Counts the errors of a run, and compares its notes with the store's history.

A client may get errors that it can simply retry: a refusal, or a lost connection before the node has accepted
its write. Only while all nodes restart may a write end with an unknown outcome.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

import msgspec

from chaos import checker
from chaos.history import Operation
from chaos.live.freshness import count_wrong_events
from chaos.restarts.calls import UNAVAILABLE
from chaos.restarts.notes import (
    ALL,
    CLIENTS,
    FIRST,
    KINDS,
    LIBRARY,
    PIPELINE,
    WATCHED,
    WATCHERS,
    Call,
    Change,
    Run,
    StreamEnd,
    name_watcher,
)
from chaos.runner.verdict import REASONS_MAX, WORDS, count_faults, describe_faults

NO_RESTART = "no node yet"
NOT_SENT = "not sent, because the node took no connection"
LOST = "acknowledged writes are lost"
DUPLICATED = "writes are stored twice"
_TEXT_CHARACTERS = 60


class ErrorCount(msgspec.Struct):
    """How often a client got an error during a kind of restart. `stored`: how many of those puts are."""

    restart: str
    client: str
    error: str
    count: int = 0
    stored: int = 0


class Verdict(msgspec.Struct, kw_only=True):
    """The content of verdict.json. `unknown`: the keys that the checker could not decide."""

    scenario: str = "restarts"
    seed: int
    valid: bool | None
    reasons: list[str]
    operations: int
    acknowledged: int
    lost: int
    duplicated: int
    violations: int
    unknown: int
    streams: int
    events: int
    faults: dict[str, dict[str, int]]
    errors: list[ErrorCount]


def judge(run: Run) -> Verdict:
    """Return the verdict on a run."""
    times_stored = Counter(change.value for change in run.stored or ())
    wrong: dict[str, list[str]] = defaultdict(list)
    undecided: list[str] = []
    if run.stored is not None:
        linear = checker.check_history(_operations(run.calls, times_stored), "register", explain=False)
        undecided = [each.key for each in linear.of(checker.Outcome.UNKNOWN)]
        for what, example in (
            *_wrong_calls(run, times_stored),
            *_wrong_streams(run, run.stored),
            *(("keys are not linearizable", each.key) for each in linear.of(checker.Outcome.VIOLATION)),
        ):
            wrong[what].append(example)
    reasons = run.errors + [f"{len(found):,} {what}, such as {found[0]}" for what, found in wrong.items()]
    gaps = [f"the run had no {gap}" for gap in _gaps(run)]
    gaps += [f"the checker could not decide {key}" for key in undecided]
    return Verdict(
        seed=run.seed,
        valid=False if reasons else None if gaps else True,
        reasons=(reasons or gaps)[:REASONS_MAX],
        operations=len(run.calls),
        acknowledged=sum(call.is_put and call.outcome == "ok" for call in run.calls),
        lost=len(wrong.get(LOST, ())),
        duplicated=len(wrong.get(DUPLICATED, ())),
        violations=len(run.errors) + sum(map(len, wrong.values())),
        unknown=len(undecided),
        streams=sum(watcher.streams for watcher in run.watchers),
        events=sum(len(watcher.events) for watcher in run.watchers),
        faults=count_faults(f"restart {each.kind}" for each in run.restarts),
        errors=_count_errors(run, times_stored),
    )


def _restart_of(run: Run, note: Call | StreamEnd) -> str:
    """Return the kind of the last restart that began before a note's end. One of all nodes comes first."""
    if not _has_majority(run, note):
        return ALL
    begun = bisect_right(run.restarts, note.ended_ns, key=lambda restart: restart.began_ns)
    return run.restarts[begun - 1].kind if begun else NO_RESTART


def _has_majority(run: Run, note: Call | StreamEnd) -> bool:
    return not any(
        each.kind == ALL and each.began_ns <= note.ended_ns and note.began_ns < each.serving_ns
        for each in run.restarts
    )


def _describe(run: Run, note: Call | StreamEnd) -> str:
    error = f": {note.status} {note.text[:_TEXT_CHARACTERS]!r}" if note.status else ""
    return f"one of {note.client!r} at {note.node or 'any node'}, restart of {_restart_of(run, note)}{error}"


def _wrong_calls(run: Run, times_stored: Counter[int]) -> Iterator[tuple[str, str]]:
    """Yield each broken promise, with the call that shows it."""
    for call in run.calls:
        stored = times_stored[call.value] if call.is_put and call.value is not None else 0
        is_in_doubt = call.outcome == "unknown" or (call.outcome == "cut off" and stored > 0)
        broken = {
            LOST: call.is_put and call.outcome == "ok" and not stored,
            DUPLICATED: stored > 1,
            "refused writes are stored": call.outcome in ("not sent", "refused") and stored > 0,
            "writes have an unknown outcome although a majority was up": (
                call.is_put and is_in_doubt and _has_majority(run, call)
            ),
            "writes failed at a node that said SERVING": call.client == FIRST and call.outcome != "ok",
            "calls of the library failed": call.client == LIBRARY and call.outcome != "ok",
            "calls ended with CANCELLED": call.status == "CANCELLED",
        }
        yield from ((what, _describe(run, call)) for what, is_broken in broken.items() if is_broken)


def _wrong_streams(run: Run, stored: Sequence[Change]) -> Iterator[tuple[str, str]]:
    for end in run.ends:
        if end.status != UNAVAILABLE:
            yield "streams ended with another status than UNAVAILABLE", _describe(run, end)
    due = [change for change in stored if change.key == WATCHED]
    for watcher in run.watchers:
        for how in count_wrong_events(due, watcher.events).elements():
            yield f"events were {how}", f"one of {watcher.client!r}"


def _operations(calls: Sequence[Call], times_stored: Counter[int]) -> Iterator[Operation]:
    """Yield the history for the checker. The store's history tells which failed puts have had no effect."""
    for process, call in enumerate(calls):
        is_ok = call.outcome == "ok"
        if is_ok or (call.is_put and call.value in times_stored):
            yield Operation(
                process,
                "write" if call.is_put else "read",
                call.key,
                call.value,
                call.began_ns,
                call.ended_ns,
                "ok" if is_ok else "info",
            )


def _gaps(run: Run) -> Iterator[str]:
    """Yield what the run should have exercised, and has not."""
    served = [call for call in run.calls if call.outcome == "ok"]
    for client in (*CLIENTS, FIRST):
        if not any(call.is_put and call.client == client for call in served):
            yield f"acknowledged write of {client!r}"
    if all(call.is_put for call in served):
        yield "read"
    for kind in KINDS:
        stops = [each for each in run.restarts if each.kind == kind]
        # Such a call was open during a stop, at a node that it had reached.
        met = {
            call.client
            for stop in stops
            for call in run.calls
            if call.began_ns < stop.stopped_ns and stop.began_ns < call.ended_ns
            if call.node in ("", *stop.nodes) and call.outcome != "not sent"
        }
        yield from (f"call of {client!r} in a stop of {kind}" for client in CLIENTS if client not in met)
    ended = {end.client for end in run.ends if end.was_served}
    # The library resumes a watch by itself.
    for client in (PIPELINE, *(name_watcher(*each) for each in WATCHERS if each[0] != LIBRARY)):
        if client not in ended:
            yield f"stream of {client!r} that a node ended"


def _count_errors(run: Run, times_stored: Counter[int]) -> list[ErrorCount]:
    counts: dict[tuple[str, str, str], ErrorCount] = {}
    notes: list[Call | StreamEnd] = [*(call for call in run.calls if call.outcome != "ok"), *run.ends]
    for note in notes:
        what = "stream ended"
        if isinstance(note, Call):
            what = f"put {note.outcome}" if note.is_put else "get failed"
        # Addresses and numbers would make each error a kind of its own.
        text = re.sub(r"\d+", "N", note.text.partition(";")[0])[:_TEXT_CHARACTERS]
        error = NOT_SENT if note.outcome == "not sent" else f"{what}: {note.status} {text}"
        key = _restart_of(run, note), note.client, error
        row = counts.setdefault(key, ErrorCount(*key))
        row.count += 1
        row.stored += isinstance(note, Call) and note.is_put and note.value in times_stored
    return [counts[key] for key in sorted(counts)]


_LEGEND = """\
Clients that never retry must get errors in a restart. A client without a row, such as Python's, had none.
  refused: the node said that the call has no effect    cut off: the connection ended without an answer
  stored: failed writes that the store has              N: any number"""


def summary(verdict: Verdict) -> str:
    """Return the table of errors, and then the verdict."""
    sent = [each for each in verdict.errors if each.error != NOT_SENT]
    not_sent = sum(each.count for each in verdict.errors if each.error == NOT_SENT)
    row = "{:12}{:24}{:>7}{:>7}  {}".format
    return "\n".join(
        [
            _LEGEND,
            row("restart of", "client", "errors", "stored", "error"),
            *(row(each.restart, each.client, each.count, each.stored, each.error) for each in sent),
            f"{not_sent:,} more calls and streams were {NOT_SENT}",
            describe_faults(verdict.faults),
            f"{WORDS[verdict.valid]}: {verdict.operations:,} calls, {verdict.acknowledged:,} acknowledged"
            f" writes, {verdict.streams:,} watches, {verdict.events:,} events,"
            f" {verdict.violations} violations",
            *(f"  {reason}" for reason in verdict.reasons),
        ]
    )
