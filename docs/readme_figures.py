"""Turns the results of `make bench` into the tables of the README, for generate.py."""

from __future__ import annotations

import re
from typing import Any

from figures import MS, RATE, Figure, failover_ms, lag_ms, lag_rate, of_runs
from text_blocks import table

OURS = "raftstate"
OWN_STREAM = "Python client, own TCP stream"
CLIENT_OVER_GRPC = "Python client, gRPC"
FROM_GO = {"raftstate_own": "Go, own gRPC contract", OURS: "Go, etcd's API"}
LAG_LOAD = 4_000
"""The README shows the lag at this rate, which all systems reach even on one core."""

Row = tuple[str, ...]


def readme(text: str, results: dict[str, Any]) -> str:
    """Return the README with its two tables of figures replaced."""
    store = table(("", "raftstate is reached by", "raftstate", "etcd, over gRPC"), _store_rows(results))
    jobs = table(("", "raftstate runs on", "raftstate", "peers"), _job_rows(results))
    return _with_table(_with_table(text, "## How fast it is", store), "## Jobs and agents", jobs)


def _with_table(text: str, heading: str, new: str) -> str:
    """Replace the first table after a heading."""
    pattern = re.compile(rf"({heading}\n.*?)^\|.*?\n(?!\|)", re.DOTALL | re.MULTILINE)
    return pattern.sub(lambda found: f"{found[1]}{new}\n", text, count=1)


def _store_rows(results: dict[str, Any]) -> list[Row]:
    return [*_lag_rows(results), *_lone_rows(results), *_rate_rows(results)]


def _lag_rows(results: dict[str, Any]) -> list[Row]:
    rows = []
    for part, where in (("lag", ""), ("lag_one_core", ", on one core")):
        ours, etcd = (results[part]["systems"][name] for name in (OURS, "etcd-batched"))
        for title, load, figure, unit in (
            (f"lag at {LAG_LOAD:,} writes/s, p99", f"rate{LAG_LOAD}", lag_ms, MS),
            ("lag at the highest load, p99", "highest", lag_ms, MS),
            ("that load, writes/s", "highest", lag_rate, RATE),
        ):
            peers = {"batched:": figure(etcd[load])}
            rows.append(_row(title + where, OWN_STREAM, figure(ours[load]), peers, unit))
    ours, etcd = (failover_ms(results["failover"]["systems"][name]) for name in (OURS, "etcd"))
    return [*rows, _row("failover from a silent leader", OWN_STREAM, ours, {"": etcd}, MS)]


def _lone_rows(results: dict[str, Any]) -> list[Row]:
    puts = {name: of_runs(its["put"], "p50_ms") for name, its in results["lone"]["systems"].items()}
    callers = {OURS: OWN_STREAM, "raftstate_grpc": CLIENT_OVER_GRPC}
    rows = [_row("one put alone", way, puts[name], {"": puts["etcd"]}, MS) for name, way in callers.items()]
    return rows + _go_rows(results, "one put alone", "lone-put", MS)


def _go_rows(results: dict[str, Any], title: str, case: str, unit: str) -> list[Row]:
    systems, figure = results["native"]["systems"], "p50_ms" if unit == MS else "ops_per_s"
    etcd = {"": of_runs(systems["etcd"][case], figure)}
    return [
        _row(title, way, of_runs(systems[name][case], figure), etcd, unit) for name, way in FROM_GO.items()
    ]


def _rate_rows(results: dict[str, Any]) -> list[Row]:
    rates = {
        (row["workload"], name): of_runs(its, "ops_per_s")
        for row in (*results["compare"], *results["grpc"])
        if row["concurrency"] == 64
        for name, its in row["systems"].items()
    }
    # raftstate's client batches its puts, so the fair peer is etcd with batches.
    batched = {"batched:": rates["put-pipeline", "etcd"]}
    callers = results["native"]["callers"]
    puts, gets = "puts/s, 64 at a time", "gets/s, 64 at a time"
    return [
        _row(puts, OWN_STREAM, rates["put", OURS], batched, RATE),
        _row(puts, CLIENT_OVER_GRPC, rates["put", "raftstate_grpc"], batched, RATE),
        *_go_rows(results, f"puts/s, {callers} at a time", "put", RATE),
        _row(gets, OWN_STREAM, rates["get", OURS], {"": rates["get", "etcd"]}, RATE),
        _row(gets, CLIENT_OVER_GRPC, rates["get", "raftstate_grpc"], {"": rates["get", "etcd"]}, RATE),
        *_go_rows(results, f"gets/s, {callers} at a time", "get", RATE),
    ]


def _job_rows(results: dict[str, Any]) -> list[Row]:
    def with_steps(title: str, figure: str, unit: str) -> Row:
        systems = results["durable"]["figures"]["postgres"]["systems"]
        ours, dbos = (of_runs(systems[name], figure) for name in (OURS, "dbos"))
        return _row(title, "PostgreSQL", ours, {"DBOS": dbos}, unit)

    done = {name: of_runs(its, "done_per_s") for name, its in results["jobs"]["systems"].items()}
    turn = {name: of_runs(its["turn"], "p50_ms") for name, its in results["agents"]["systems"].items()}
    queues = {name: done[name] for name in ("procrastinate", "dramatiq")}
    savers = {"PostgreSQL": turn["langgraph-postgres"], "SQLite": turn["langgraph-sqlite"]}
    nodes = "three nodes, own TCP stream"
    return [
        _row("jobs done a second", nodes, done[OURS], queues, RATE),
        with_steps("jobs of ten steps a second", "many_per_s", RATE),
        with_steps("one job of ten steps", "lone_ms", MS),
        with_steps("a job handles its 300th message", "exchange_300_ms", MS),
        _row("a LangGraph turn", nodes, turn[OURS], savers, MS),
    ]


def _row(title: str, way: str, ours: Figure, peers: dict[str, Figure], unit: str) -> Row:
    """Return a row in which the peers that beat raftstate are bold. `unit`: `RATE` or `MS`."""
    cells = []
    for name, its in peers.items():
        is_better = its.value > ours.value if unit == RATE else its.value < ours.value
        text = f"{name} {its.text(unit)}".strip()
        cells.append(f"**{text}**" if is_better else text)
    return title, way, ours.text(unit), "; ".join(cells)
