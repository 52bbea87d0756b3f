"""Combines the runs into medians and ratios, and lays those out for the terminal and the manual."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench.against import short
from bench.compare import summary
from bench.fleet.clusters import ETCD
from bench.fleet.names import RARE_CHECK_MS
from bench.fleet.one_run import Result
from bench.fleet.parts import PARTS
from bench.systems import OURS

_START = {"start.s": "until all have started, s", "start.cpu_ms": "a start, CPU ms"}
_IDLE = {"idle.cpu_pct": "idle, % of a core"}
_WRITTEN = {"idle.disk_kb_s": "idle, kB/s written by a node", "idle.entries_s": "idle, log entries a second"}
_SERVICES = {
    **_START,
    **_IDLE,
    **_WRITTEN,
    "idle.kb_each": "memory for a service, KiB",
    "idle.leader_files": "open files of the leader",
    "idle.follower_files": "open files of a follower",
    "lag.lag_p99_ms": "a follower's lag, p99 ms",
    "lag.put_p99_ms": "a small put, p99 ms",
    "change.ms": "until all see a change, ms",
    "change.cpu_ms": "that change, CPU ms",
    "rolling.cpu_ms": "a service's restart that all watch, CPU ms",
    **{
        f"{row}.{figure}": f"{sent}: {label}"
        for row, sent in (("kill", "SIGKILL"), ("stop", "SIGTERM"))
        for figure, label in (
            ("seen_s", "until all see a change, s"),
            ("renewed_s", "until all have renewed, s"),
            ("elections", "elections"),
            ("leases_lost", "registrations lost"),
            ("locks_lost", "locks lost"),
        )
    },
}
LABELS = {
    "unit": {
        "watches.cpu_pct": "idle watches, % of a core",
        "mirrors.cpu_pct": "idle mirrors, % of a core",
        "rare_mirrors.cpu_pct": f"the same with check_ms={RARE_CHECK_MS}",
    },
    "small": _SERVICES,
    "fleet": _SERVICES,
    "silent": _IDLE | _WRITTEN,
    "burst": _START | {"start.errors": "errors"},
    "tls": _START | {"start.errors": "errors"},
    "workers": {
        "start.cpu_ms": "a start, CPU ms",
        "idle.cpu_pct": "idle, % of a core (etcd: its idle fleet)",
        "job.ms": "until a lone job begins, ms",
    },
    "lock": {
        "join.cpu_ms": "a new waiter, CPU ms",
        "turn.ms": "a handover, ms",
        "turn.cpu_ms": "a handover, CPU ms",
    },
    "watches": {
        "create.cpu_ms": "a new watch, CPU ms",
        "unwatched_put.cpu_ms": "a put before the watches, CPU ms",
        "put.cpu_ms": "a put that one watch sees, CPU ms",
    },
    "files": _START,
    "expiry": {
        "probe.put_p99_ms": "a small put, p99 ms",
        "probe.lag_p99_ms": "a follower's lag, p99 ms",
        "probe.s": "until all keys are gone, s",
    },
    "hold": _START | _IDLE | {"idle.leases_lost": "registrations lost"},
}
"""The figures that are shown of each part, as ROW.FIGURE."""
_FAILURES = {
    "missing": "programs that did not start",
    "errors": "errors",
    "unseen": "events that did not arrive",
    "unrenewed": "programs that did not renew",
    "leases_lost": "registrations lost",
    "locks_lost": "locks lost",
    "elections": "elections",
}
_LATE_MS_MAX, _STARVED_PCT_MAX = 250, 40


def combine(results: list[Result]) -> dict[str, Any]:
    """Return the `summary` of a part's runs, with figures named ROW.FIGURE, and why runs broke off."""
    runs = [
        {f"{name}.{figure}": value for name, row in result["rows"].items() for figure, value in row.items()}
        for result in results
    ]
    # A median of only the runs that got that far would flatter a system.
    common = [name for name in runs[0] if all(name in run for run in runs)]
    broke = [result["broke"] for result in results if result["broke"]]
    combined = summary([{name: run[name] for name in common} for run in runs]) | {"broke": broke}
    # But every figure has a range, so that a run that broke off hides no failure of another.
    for name in dict.fromkeys(name for run in runs for name in run):
        combined["spread"] |= summary([{name: run[name]} for run in runs if name in run])["spread"]
    return combined


def ratios(systems: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Return our medians over those of each other system, named PART.ROW.FIGURE."""
    found: dict[str, dict[str, float]] = {name: {} for name in systems if name != OURS}
    for other, its in found.items():
        for part, ours in systems[OURS].items():
            for name in LABELS[part]:
                theirs = _counterpart(systems, other, part, name)
                # The figures of `unit` are differences, and etcd's are smaller than their noise.
                is_cost = name.partition(".")[2] not in _FAILURES and (other, part) != (ETCD, "unit")
                if is_cost and is_whole(ours, name) and is_whole(theirs, name) and theirs[name] > 0:
                    its[f"{part}.{name}"] = round(ours[name] / theirs[name], 3)
    return found


def _counterpart(systems: dict[str, Any], system: str, part: str, name: str) -> dict[str, Any]:
    """Return the summary in which to look for a system's figure. etcd has no workers."""
    is_stand_in = (system, part, name) == (ETCD, "workers", "idle.cpu_pct")
    return dict(systems[system].get("fleet" if is_stand_in else part, {}))


def _worst(its: dict[str, Any], name: str) -> float:
    return float(its["spread"][name][1]) if name in its["spread"] else 0


def is_whole(its: dict[str, Any], name: str) -> bool:
    """Return whether each run has measured a figure with all programs."""
    row = name.partition(".")[0]
    return name in its and not any(
        _worst(its, f"{row}.{lack}") for lack in ("missing", "unseen", "unrenewed")
    )


def headings(figures: dict[str, Any]) -> list[str]:
    """Return the headings of the columns of `sections`."""
    return ["", *figures["systems"], *(f"over {name}" for name in figures["ratios"])]


def sections(figures: dict[str, Any]) -> Iterator[tuple[str, list[list[str]]]]:
    """Yield the title and the lines of each part."""
    systems = figures["systems"]
    for part in systems[OURS]:
        lines = []
        for name, label in LABELS[part].items():
            cells = [_cell(_counterpart(systems, system, part, name), name) for system in systems]
            over = [its.get(f"{part}.{name}") for its in figures["ratios"].values()]
            if any(cells):
                lines.append([label, *cells, *("" if ratio is None else f"{ratio:.2f}" for ratio in over)])
        yield f"{part}: {PARTS[part].describe(figures['programs'])}", lines


def _cell(its: dict[str, Any], name: str) -> str:
    if name not in its:
        return ""
    lowest, highest = map(short, its["spread"][name])
    spread = "" if lowest == highest else f" ({lowest} to {highest})"
    return short(its[name]) + spread + ("" if is_whole(its, name) else " (incomplete)")


def caveats(figures: dict[str, Any]) -> Iterator[str]:
    """Yield what went wrong in the worst run, which a median would hide."""
    for system, parts in figures["systems"].items():
        starved = []
        for part, its in parts.items():
            yield from (f"{system}, {part}: a run broke off: {reason}." for reason in its["broke"])
            for row in dict.fromkeys(name.partition(".")[0] for name in its["spread"]):
                worst = {label: _worst(its, f"{row}.{figure}") for figure, label in _FAILURES.items()}
                if row in ("kill", "stop") and worst["elections"] == 1:
                    del worst["elections"]
                failures = "; ".join(f"{label}: {count:,.0f}" for label, count in worst.items() if count)
                if failures:
                    yield f"{system}, {part}.{row}, in the worst run: {failures}."
                late_ms, starved_pct = its.get(f"{row}.late_ms", 0), its.get(f"{row}.starved_pct", 0)
                if late_ms > _LATE_MS_MAX or starved_pct > _STARVED_PCT_MAX:
                    starved.append(f"{part}.{row}")
        if starved:
            yield f"{system}: the programs were short of CPU, which adds time in {', '.join(starved)}."
