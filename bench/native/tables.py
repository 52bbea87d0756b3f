"""The cases of `bench native`, and its figures as tables for the terminal."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from bench.against import short
from bench.systems import OURS

OWN = "raftstate_own"
FLOOR = "floor"
LAG = "lag"
HEADINGS = {OURS: "raftstate, etcd's API", OWN: "raftstate, own contract", FLOOR: "empty handler"}
MANY_CALLERS = 512
MANY_CLIENTS = 8
CALL_TIMEOUT_S = 10

Load = Literal["shared", "many", "secure"]
"""shared: the callers share one client and one lease, and calls have no deadline. In the other two, calls
have deadlines, and each caller has a lease of its own. many: `MANY_CALLERS` on `MANY_CLIENTS`. secure: one
client, with TLS and a user."""


class Case(NamedTuple):
    """`call`: its name in load.go. `figure`: the one that is compared with etcd's."""

    title: str
    call: str
    figure: str = "ops_per_s"
    is_lone: bool = False
    load: Load = "shared"


_LONE = {
    "lone-put": Case("one put alone", "put", "p50_ms", is_lone=True),
    "lone-get": Case("one get alone", "get", "p50_ms", is_lone=True),
}
_BUSY = {
    "put": Case("put", "put"),
    "get": Case("get", "get"),
    "txn": Case("compare and put", "txn"),
    "renew": Case("renewal", "renew"),
}


def _under(load: Load, note: str, cases: dict[str, Case]) -> dict[str, Case]:
    return {
        f"{load}-{name}": case._replace(title=f"{case.title}, {note}", load=load)
        for name, case in cases.items()
    }


CASES = {
    # The lone ones come first, because a node that was just under load still has work to do.
    **_LONE,
    **_BUSY,
    LAG: Case("put, beside the lag's probe", "put"),
    **_under("many", f"{MANY_CALLERS} callers", _BUSY),
    **_under("secure", "TLS and user", _LONE | _BUSY),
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


def with_deviation(median: float, lowest: float, highest: float) -> str:
    """Return a narrow cell for several runs, with the distance of the farthest one."""
    deviation = max(highest - median, median - lowest)
    return f"{short(median)} ±{deviation / abs(median):.0%}" if median else f"0 ±{short(deviation)}"


def sections(figures: dict[str, Any]) -> Iterator[tuple[str, list[list[str]]]]:
    """Yield the title and the rows of each section that has any."""

    def cell(summary: dict[str, Any], figure: str) -> str:
        median = summary[figure]
        return short(median) if summary["runs"] == 1 else with_deviation(median, *summary["spread"][figure])

    systems = figures["systems"]
    cases = {name: case for name, case in CASES.items() if name in systems[OURS]}
    for base, field in (("etcd", "ratio"), (figures.get("against"), "ratio_against")):
        if not figures.get(field):
            continue
        ratios = [figures[field][system] for system in systems]
        rows = [
            [case.title, *(f"{its[name]:.2f}" if name in its else "" for its in ratios)]
            for name, case in cases.items()
        ]
        yield f"ratio to {base} (alone: time; others: rate)", rows
    for figure, title in FIGURES.items():
        rows = [
            [case.title, *(cell(its[name], figure) if name in its else "" for its in systems.values())]
            for name, case in cases.items()
            if figure in systems[OURS][name]
        ]
        if rows:
            yield title, rows
