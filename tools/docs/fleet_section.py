"""Turns the results of `python -m bench fleet` into a section of evidence/performance.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench.fleet import tables
from bench.fleet.parts import PARTS
from bench.systems import OURS
from tools.docs.figures import of_runs, ratio, short
from tools.docs.text_blocks import prose, table

PROGRAMS = """
Each program is a client with default settings and connections of its own (`fleet --parts all`). Two processes
run them all. A *service* registers a key with a TTL of 10 s, watches the settings, and makes a put or a get
about once a minute. Every twentieth also holds a lock. Renewals are 3.3 s apart. Unless they start at
once, programs start over at least 3.3 s; in `files` that is 1 s, and in `hold` 20 s.

All figures are costs, and CPU time and memory are those of the three nodes together. The signals go to the
leader, and their times count from its exit.
"""
OTHER_PARTS = "Of each other case, this table has our best and our worst ratio to etcd."
WITHOUT_RATIOS = """
The next figures have no ratio. etcd has no workers, and the CPU time that its watches add is within the
noise.
"""
CAVEATS = """
Errors, lost registrations or locks, and extra elections are listed here, if a run had any. An incomplete time
may be the moment at which the benchmark stopped waiting.
"""
MAIN_PART = "fleet"
PARTS_WITHOUT_RATIOS = ("unit", "workers")
COUNTS = ("elections", "leases_lost", "locks_lost", "errors")
"""`tables.caveats` reports these."""


def fleet(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about a fleet."""
    ours = figures["systems"][OURS]
    titles = {part: PARTS[part].describe(figures["programs"]) for part in ours}
    rows: list[tuple[str, ...]]
    yield from map(prose, PROGRAMS.split("\n\n"))
    if MAIN_PART in ours:
        rows = [
            (label, _cell(ours[MAIN_PART], name), _over_etcd(figures, MAIN_PART, name))
            for name, label in _labels(figures, MAIN_PART).items()
        ]
        yield table((titles[MAIN_PART], "raftstate", "over etcd"), rows)
    others = [part for part in ours if part not in (MAIN_PART, *PARTS_WITHOUT_RATIOS)]
    if others:
        yield OTHER_PARTS
        rows = [(f"`{part}`: {titles[part]}", *_extremes(figures, part)) for part in others]
        yield table(("case", "best", "worst"), rows)
    etcd = figures["systems"].get("etcd", {})
    rows = [
        (titles[part], label, _cell(ours[part], name), _cell(etcd.get(part, {}), name))
        for part in PARTS_WITHOUT_RATIOS
        if part in ours
        for name, label in _labels(figures, part).items()
    ]
    if rows:
        yield prose(WITHOUT_RATIOS)
        yield table(("case", "", "raftstate", "etcd"), rows)
    yield prose(CAVEATS)
    yield "\n".join(f"- {caveat}" for caveat in tables.caveats(figures)) or "No run had any."


def _labels(figures: dict[str, Any], part: str) -> dict[str, str]:
    """Return the labels of a part's measured costs, by the names of the figures."""
    measured = figures["systems"][OURS][part]
    return {
        name: label.partition(" (etcd")[0]  # the terminal's table has a stand-in for etcd's workers
        for name, label in tables.LABELS[part].items()
        if name in measured and not name.endswith(COUNTS)
    }


def _cell(its: dict[str, Any], name: str) -> str:
    if name not in its:
        return ""
    return short(its[name]) + ("" if tables.is_whole(its, name) else " (incomplete)")


def _over_etcd(figures: dict[str, Any], part: str, name: str) -> str:
    if f"{part}.{name}" not in figures["ratios"].get("etcd", {}):
        return ""
    ours, etcd = (of_runs(figures["systems"][system][part], name) for system in (OURS, "etcd"))
    return ratio(ours, etcd)


def _extremes(figures: dict[str, Any], part: str) -> list[str]:
    """Return cells with a part's lowest and highest ratio, and what they measure."""
    labels = _labels(figures, part)
    ratios = figures["ratios"].get("etcd", {})
    of_part = {name: ratios[f"{part}.{name}"] for name in labels if f"{part}.{name}" in ratios}
    if not of_part:
        return ["", ""]
    ranked = sorted(of_part, key=of_part.__getitem__)
    return [f"{_over_etcd(figures, part, name)} ({labels[name]})" for name in (ranked[0], ranked[-1])]
