"""Says which figures still rise, and whether a run is valid.

A figure *rises* in a round if it gains its `step` or more. It has *levelled off* if one round has left it
exactly as it was, or two have not raised it, or it is no higher than after the first round. It *leaks* once
it has risen in seven rounds in a row, or in ten rounds of eleven.

A part goes on until all its figures have levelled off, or one leaks. So noise only costs more rounds: random
values look like a leak in less than one of 25,000 cases, however large their noise is.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise

import msgspec

from chaos.runner.verdict import WORDS
from chaos.years.census import OBJECTS, PYTHON_BYTES, RESIDENT_BYTES
from chaos.years.looks import KEYS

Census = dict[str, dict[str, int]]
"""For each process, and for `STORE`: its figures by their names."""

STORE = "store"
ROUNDS_MIN = 3
FAILED_SHARE_MAX = 0.1
"""Objects are kept for seconds here. So on a busy machine, a few expire while they are in use."""
MARKERS = f"{KEYS}langgraph-ended/", f"{KEYS}workflow life/"
"""These keys remember a delete for 30 days. So they may rise, but must be gone a year later."""
TOMBSTONES = f"{KEYS}keys/forgotten/"
"""The record that an owner was forgotten stays for good. It tells her destroyed key from a lost one."""
_RISES_OF_A_LEAK = (7, 10)
"""After no round that has not raised a figure, and after one."""
_SHOWN_MAX = 6
_PLAIN_CLASSES = {
    kind.__name__ for kind in (bytes, dict, float, int, list, set, str, tuple, weakref.ref, type(len))
}
"""All code makes these, so their numbers vary more."""
_OF_THE_LOG = ("entries in the log", "items in LogWindow._entries")
_PLOTTED = (OBJECTS, RESIDENT_BYTES, "open files", "threads")


class Played(msgspec.Struct, kw_only=True):
    """What a part has done and counted."""

    part: str
    repetitions: int = 0
    """In each round."""
    censuses: list[Census] = []
    """One after each round."""
    left: dict[str, int] | None = None
    """The keys that were left a year later. None: nobody runs `upkeep` in this part."""
    done: dict[str, int] = {}
    failed: dict[str, int] = {}
    errors: dict[str, str] = {}
    """For each activity: how often it has succeeded and failed, and its last error."""
    skipped: dict[str, str] = {}
    """What this machine can't run, with the reason."""
    broke_off: str = ""
    seconds: float = 0


class Rise(msgspec.Struct):
    """A figure that has not levelled off. `values`: one for each census. `leaks`: that is certain."""

    process: str
    figure: str
    per_repetition: float
    values: list[int]
    leaks: bool = True

    def __str__(self) -> str:
        slope = f"{self.per_repetition:,.0f}" if self.per_repetition >= 100 else f"{self.per_repetition:.2g}"
        return f"{self.process}: {self.figure}: +{slope} a repetition, to {self.values[-1]:,}"


class PartVerdict(msgspec.Struct, kw_only=True):
    """The verdict on a part. `series`: the main figures of each process, with a value for each round."""

    part: str
    valid: bool | None
    reasons: list[str]
    rises: list[Rise]
    rounds: int
    repetitions: int
    operations: int
    failed: int
    seconds: float
    keys_left: dict[str, int]
    series: dict[str, dict[str, list[int]]]


class Verdict(msgspec.Struct, kw_only=True):
    """The content of verdict.json. `valid` is None if no part could run."""

    scenario: str = "years"
    valid: bool | None
    reasons: list[str]
    operations: int
    violations: int
    """The number of figures that rise."""
    skipped: dict[str, str]
    counts_only: bool
    seconds: float
    parts: list[PartVerdict]


def step(figure: str, repetitions: int) -> float:
    """Return the least gain in one round that counts as a rise."""
    if figure in (OBJECTS, RESIDENT_BYTES):
        return float("inf")  # the first is a sum of judged figures, and the second includes free memory
    if figure == PYTHON_BYTES:
        return max(64_000, 1_000 * repetitions)
    if figure.startswith("bytes "):
        return max(256_000, 1_000 * repetitions)
    if figure in _OF_THE_LOG:
        return max(30, repetitions)  # the log is cut in steps, and each repetition writes several entries
    if figure.removeprefix("objects of ") in _PLAIN_CLASSES:
        return max(30, repetitions / 2)
    if figure.startswith("objects of "):
        return max(8, repetitions / 8)
    return max(2, repetitions / 10)


def rising(played: Played, *, counts_only: bool) -> list[Rise]:
    """Return the figures that have not levelled off so far. Those that name a place come first."""
    rises = []
    excused = (
        TOMBSTONES,
        *(["bytes "] if counts_only else []),
        *(MARKERS if played.left is not None else ()),
    )
    for process, figures in played.censuses[-1].items():
        for figure in figures:
            if figure.startswith(excused):
                continue
            values = _values(played, process, figure)
            gains = [after - before for before, after in pairwise(values)]
            least = step(figure, played.repetitions)
            risen = sum(gain >= least for gain in gains)
            others = len(gains) - risen
            if 0 not in gains and others < len(_RISES_OF_A_LEAK) and values[-1] - values[0] >= least:
                slope = sorted(gains)[len(gains) // 2] / played.repetitions
                rises.append(Rise(process, figure, slope, values, leaks=risen >= _RISES_OF_A_LEAK[others]))
    return sorted(
        rises, key=lambda rise: (rise.figure.startswith(("objects ", "bytes ")), -rise.per_repetition)
    )


def needs_round(played: Played, *, counts_only: bool) -> bool:
    """Return whether a part must play another round."""
    if any(_failures(played)):
        return False
    if len(played.censuses) < ROUNDS_MIN:
        return True
    rises = rising(played, counts_only=counts_only)
    return bool(rises) and not any(rise.leaks for rise in rises)


def _values(played: Played, process: str, figure: str) -> list[int]:
    return [census.get(process, {}).get(figure, 0) for census in played.censuses]


def _failures(played: Played) -> Iterator[str]:
    for activity, failed in played.failed.items():
        tried = failed + played.done.get(activity, 0)
        if failed > max(1, FAILED_SHARE_MAX * tried) or failed == tried:
            yield f"{activity} failed {failed} times of {tried}: {played.errors[activity]}"


def _left_behind(played: Played) -> Iterator[Rise]:
    """Yield each kind of key of which more are left than a fixed few."""
    rounds = len(played.censuses)
    for figure, count in (played.left or {}).items():
        if count >= rounds * step(figure, played.repetitions) / 2 and not figure.startswith(TOMBSTONES):
            values = [*_values(played, STORE, figure), count]
            yield Rise(f"{STORE}, a year later", figure, count / rounds / played.repetitions, values)


def _series(played: Played) -> dict[str, dict[str, list[int]]]:
    series = {
        process: {figure: _values(played, process, figure) for figure in _PLOTTED}
        for process in (played.censuses[-1] if played.censuses else ())
        if process != STORE
    }
    sums: list[Counter[str]] = [Counter() for _ in played.censuses]
    for census, summed in zip(played.censuses, sums, strict=True):
        for process, figures in census.items():
            for figure, value in figures.items():
                if figure.startswith(("rows ", "entries ")):
                    summed["rows"] += value
                elif process == STORE:
                    summed[figure.partition(" ")[0]] += value
    return series | {STORE: {unit: [each[unit] for each in sums] for unit in ("keys", "rows", "bytes")}}


def judge_part(played: Played, *, counts_only: bool) -> PartVerdict:
    """Return the verdict on one part."""
    troubles = [*_failures(played), *([f"it broke off: {played.broke_off}"] if played.broke_off else [])]
    if not troubles and needs_round(played, counts_only=counts_only):
        troubles.append(f"it ended after only {len(played.censuses)} rounds")
    found = [] if troubles else [*_left_behind(played), *rising(played, counts_only=counts_only)]
    rises = [rise for rise in found if rise.leaks]
    reasons = [*troubles, *map(str, rises)]
    return PartVerdict(
        part=played.part,
        valid=not reasons,
        reasons=reasons,
        rises=rises,
        rounds=len(played.censuses),
        repetitions=played.repetitions * len(played.censuses),
        operations=sum(played.done.values()),
        failed=sum(played.failed.values()),
        seconds=round(played.seconds),
        keys_left={name.removeprefix(KEYS): count for name, count in (played.left or {}).items()},
        series=_series(played),
    )


def judge(
    parts: Sequence[PartVerdict], skipped: dict[str, str], *, counts_only: bool, seconds: float
) -> Verdict:
    """Return the verdict on a run."""
    return Verdict(
        valid=all(part.valid for part in parts) if parts else None,
        reasons=[f"{part.part}: {reason}" for part in parts for reason in part.reasons],
        operations=sum(part.operations for part in parts),
        violations=sum(len(part.rises) for part in parts),
        skipped=skipped,
        counts_only=counts_only,
        seconds=round(seconds),
        parts=list(parts),
    )


def describe(part: PartVerdict) -> str:
    """Return the verdict on a part as text, with its first reasons."""
    word = "level" if part.valid else "NOT VALID"
    lines = [f"{part.part}: {word} after {part.rounds} rounds and {part.seconds:.0f} s"]
    lines += [f"    {reason}" for reason in part.reasons[:_SHOWN_MAX]]
    if len(part.reasons) > _SHOWN_MAX:
        lines.append(f"    and {len(part.reasons) - _SHOWN_MAX} more, which the report has")
    return "\n".join(lines)


def count_parts(verdict: Verdict) -> str:
    """Return the number of parts as text."""
    return f"{len(verdict.parts)} part{'s' * (len(verdict.parts) != 1)}"


def summary(verdict: Verdict) -> str:
    """Return the verdict as text."""
    lines = [
        f"{WORDS[verdict.valid]}: {count_parts(verdict)}, {verdict.operations:,} operations,"
        f" {verdict.violations} figures rise, {verdict.seconds:.0f} s"
    ]
    lines += [f"  {describe(part)}" for part in verdict.parts if not part.valid]
    lines += [f"  SKIPPED {what}: {why}" for what, why in verdict.skipped.items()]
    return "\n".join(lines)
