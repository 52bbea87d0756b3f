"""Turns the results of `make bench` into the README's table, for generate.py."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from tools.docs.figures import MS, RATE, Figure, failover_ms, lag_ms, of_runs
from tools.docs.text_blocks import table

OURS = "raftstate"
BATCHED = "etcd with batches"
"""raftstate's Python client batches its puts, so this is its fair peer."""
LAG_LOAD = 4_000
"""The README shows the lag at this rate, which all systems reach on two cores."""
_TABLE = re.compile(r"(## How fast it is\n.*?)^\|.*?\n(?!\|)", re.DOTALL | re.MULTILINE)


def readme(text: str, results: dict[str, Any]) -> str:
    """Return the README with its table of figures replaced."""
    new = table(("", "raftstate", "peer"), list(_rows(results)))
    return _TABLE.sub(lambda found: f"{found[1]}{new}\n", text, count=1)


def _rows(results: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    def beside_etcd(title: str, part: str, case: str, figure: str, unit: str) -> tuple[str, str, str]:
        ours, etcd = (of_runs(results[part]["systems"][name][case], figure) for name in (OURS, "etcd"))
        return _row(title, ours, "etcd", etcd, unit)

    lags = {name: lag_ms(its[f"rate{LAG_LOAD}"]) for name, its in results["lag"]["systems"].items()}
    yield _row(f"lag at {LAG_LOAD:,} writes/s, p99", lags[OURS], BATCHED, lags["etcd-batched"], MS)

    failovers = {name: failover_ms(its) for name, its in results["failover"]["systems"].items()}
    yield _row("a failover; our default timeout is shorter", failovers[OURS], "etcd", failovers["etcd"], MS)

    yield beside_etcd("one put from Python", "lone", "put", "p50_ms", MS)
    rates = {
        (row["workload"], name): of_runs(its, "ops_per_s")
        for row in (*results["compare"], *results["grpc"])
        if row["concurrency"] == 64
        for name, its in row["systems"].items()
    }
    title = "puts/s from Python over our stream, 64 callers"
    yield _row(title, rates["put", OURS], BATCHED, rates["put-pipeline", "etcd"], RATE)
    yield _row("gets/s in the same way", rates["get", OURS], "etcd, unbatched", rates["get", "etcd"], RATE)

    counter = results["counter"]
    adds = {name: of_runs(its, "adds_per_s") for name, its in counter["systems"].items()}
    title = f"adds/s to one counter, {counter['processes'] * counter['callers']} callers"
    yield _row(title, adds[OURS], "etcd, by compare-and-swap", adds["etcd"], RATE)
    yield _row("the same beside Redis", adds[OURS], "Redis", adds["redis"], RATE)

    callers, programs = results["native"]["callers"], results["fleet"]["programs"]
    yield beside_etcd(f"puts/s from etcd's Go client, {callers} callers", "native", "put", "ops_per_s", RATE)
    yield beside_etcd("one put from that client", "native", "lone-put", "p50_ms", MS)
    title, ours, etcd = beside_etcd(f"{programs:,} programs start", "fleet", "fleet", "start.s", " s")
    yield title, ours + _not_started(results, OURS), etcd + _not_started(results, "etcd")

    savers = results["agents"]["systems"]
    for title, case in (
        ("a turn of a LangGraph chat", "turn"),
        ("a checkpoint of 1 MB, with 1 KB changed", "checkpoint_1mb"),
    ):
        ours_ms, its_ms = (
            of_runs(savers[name][case], "p50_ms") for name in (OURS, "langgraph-postgres-standby")
        )
        yield _row(title, ours_ms, "PostgreSQL with a standby", its_ms, MS)

    systems = results["durable"]["figures"]["postgres"]["systems"]
    for title, figure, unit in (
        ("jobs/s of ten steps, both on PostgreSQL", "many_per_s", RATE),
        ("one such job", "lone_ms", MS),
    ):
        yield _row(title, of_runs(systems[OURS], figure), "DBOS", of_runs(systems["dbos"], figure), unit)


def _not_started(results: dict[str, Any], system: str) -> str:
    """Return a remark if a run stopped waiting for its programs, because its time is then too short."""
    missing = of_runs(results["fleet"]["systems"][system]["fleet"], "start.missing").highest
    return f", and up to {missing:,.0f} had not started" if missing else ""


def _row(title: str, ours: Figure, peer: str, its: Figure, unit: str) -> tuple[str, str, str]:
    """Return a row in which the peer is bold if it beats raftstate. `unit`: `RATE`, or that of a time."""
    is_better = its.value > ours.value if unit == RATE else its.value < ours.value
    text = f"{peer}: {its.text(unit)}"
    return title, ours.text(unit), f"**{text}**" if is_better else text
