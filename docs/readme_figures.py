"""Turns the results of `make bench` into the table in the README, for generate.py."""

from __future__ import annotations

import re
from typing import Any

from performance_page import NOT_MEASURED
from text_blocks import table

_TABLE = re.compile(r"(## How fast it is\n.*?)^\|.*?\n(?!\|)", re.DOTALL | re.MULTILINE)
NAMES = {
    "etcd": "etcd",
    "redis": "Redis",
    "etcd-batched": "etcd with batched puts",
    "procrastinate": "procrastinate",
    "dramatiq": "dramatiq",
    "dbos": "DBOS",
    "langgraph-sqlite": "SQLite",
    "langgraph-postgres": "PostgreSQL",
}
"""The peers that the README shows, and its names for them."""
RATE = "{:,.0f}"
UNREPLICATED = " (both unreplicated)"

Figures = dict[str, float]
"""One figure of each system."""


def readme(text: str, results: dict[str, Any]) -> str:
    """Return the README with its table of figures replaced."""
    figures = table(("", "raftstate", "peers"), _rows(results))
    return _TABLE.sub(lambda found: f"{found[1]}{figures}\n", text, count=1)


def _rows(results: dict[str, Any]) -> list[tuple[str, ...]]:
    def requests(workload: str, concurrency: int) -> Figures:
        figure = "p50_ms" if concurrency == 1 else "ops_per_s"
        for row in (*results["compare"], *results["grpc"]):
            if (row["workload"], row["concurrency"]) == (workload, concurrency):
                return {name: its[figure] for name, its in row["systems"].items()}
        raise KeyError((workload, concurrency))

    def systems(part: str) -> Any:
        return results[part]["systems"].items()

    def lag(load: str) -> Figures:
        return {name: its[load]["after_acknowledgement_ms"]["p99"] for name, its in systems("lag")}

    def with_steps(figure: str) -> Figures:
        if "durable" not in results:
            return {}
        on_postgres = results["durable"]["figures"]["postgres"]["systems"]
        return {name: its[figure] for name, its in on_postgres.items()}

    # raftstate's client batches its puts, so it is fair to show etcd with batches, too.
    puts = requests("put", 64) | {"etcd-batched": requests("put-pipeline", 64)["etcd"]}
    *_, highest = results["lag"]["systems"]["raftstate"]
    bulk = {name: its[highest]["load_per_s"] for name, its in systems("lag")}
    failover = {name: its["median_ms"] for name, its in systems("failover")}
    jobs = {name: its["done_per_s"] for name, its in systems("jobs")}
    turn = {name: its["turn"]["p50_ms"] for name, its in systems("agents")}
    return [
        _row("a follower's lag beside a writer at full speed, p99", lag(highest), "{:.1f} ms"),
        _row("that writer's puts a second", bulk, RATE),
        _row("failover from a silent leader", failover, "{:,.0f} ms"),
        _row("puts a second, 64 at a time", puts, RATE),
        _row("one put alone", requests("put", 1), "{:.2f} ms"),
        _row("jobs done a second", jobs, RATE, UNREPLICATED),
        _row("jobs of ten steps a second, on PostgreSQL", with_steps("many_per_s"), RATE),
        _row("one job of ten steps, on PostgreSQL", with_steps("lone_ms"), "{:.1f} ms"),
        _row(
            "a job handles its 300th message, on PostgreSQL",
            with_steps("exchange_300_ms"),
            "{:.1f} ms",
        ),
        _row("a LangGraph turn", turn, "{:.2f} ms", UNREPLICATED),
    ]


def _row(title: str, figures: Figures, form: str, note: str = "") -> tuple[str, ...]:
    """Return a row that marks the faster peers. `form`: `RATE`, or that of a time."""
    if not figures:
        return title, NOT_MEASURED, ""
    ours = figures["raftstate"]
    slower: list[str] = []
    faster: list[str] = []
    for name, its in figures.items():
        if name in NAMES:
            is_faster = its > ours if form == RATE else its < ours
            (faster if is_faster else slower).append(f"{NAMES[name]} {form.format(its)}")
    if faster:
        faster[0] = f"**beaten by** {faster[0]}"
    return title, form.format(ours), "; ".join(slower + faster) + note
