"""The cases of `bench native`, and its figures as tables for the terminal and the docs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from bench.against import short
from bench.systems import OURS

OWN = "raftstate_own"
FLOOR = "floor"
LAG = "lag"
HEADINGS = {OURS: "raftstate, etcd's API", OWN: "raftstate, own contract", FLOOR: "empty handler"}


class Case(NamedTuple):
    """`call`: its name in load.go. `figure`: the one that is compared with etcd's."""

    title: str
    call: str
    figure: str = "ops_per_s"
    is_lone: bool = False


CASES = {
    # The lone ones come first, because a node that was just under load still has work to do.
    "lone-put": Case("one put alone", "put", "p50_ms", is_lone=True),
    "lone-get": Case("one get alone", "get", "p50_ms", is_lone=True),
    "put": Case("put", "put"),
    "get": Case("get", "get"),
    "txn": Case("compare and put", "txn"),
    "renew": Case("renewal", "renew"),
    LAG: Case("put, beside the lag's probe", "put"),
}
FIGURES = {
    "ops_per_s": "calls a second",
    "p50_ms": "median time of a call, ms",
    "p99_ms": "p99 of that time, ms",
    "cpu_us_per_op": "the nodes' CPU time for a call, us",
    "client_cpu_us_per_op": "the client's, us",
    "lag_p99_ms": "p99 of the lag, ms",
}


def headings(figures: dict[str, Any]) -> list[str]:
    """Return the headings of the columns."""
    return ["", *(HEADINGS.get(name, name) for name in figures["systems"])]


def sections(figures: dict[str, Any]) -> Iterator[tuple[str, list[list[str]]]]:
    """Yield the title and the rows of each section that has any."""
    systems = figures["systems"]
    cases = {name: case for name, case in CASES.items() if name in systems[OURS]}
    if figures["ratio"]:
        ratios = [figures["ratio"][system] for system in systems]
        rows = [
            [case.title, *(f"{its[name]:.2f}" if name in its else "" for its in ratios)]
            for name, case in cases.items()
        ]
        yield "ratio to etcd (alone: time; others: rate)", rows
    for figure, title in FIGURES.items():
        rows = [
            [case.title, *(_cell(its[name], figure) if name in its else "" for its in systems.values())]
            for name, case in cases.items()
            if figure in systems[OURS][name]
        ]
        if rows:
            yield title, rows


def _cell(summary: dict[str, Any], figure: str) -> str:
    median, lowest, highest = map(short, (summary[figure], *summary["spread"][figure]))
    return median if summary["runs"] == 1 else f"{median} ({lowest} to {highest})"
