"""Tests the benchmarks' command line and the figures that it writes."""

from __future__ import annotations

import itertools
import json
from functools import partial
from pathlib import Path

import pytest

from bench import counter, failover, lone
from bench.compare import Case, figures_of, in_turns
from bench.load import Keys, Measurement, UsageError, prefill, run_closed
from bench.plots import LAG_PLOT, RATES_PLOT, RESULTS, is_drawn_from
from bench.systems import PEERS, missing, parse_peers, system
from chaos.errors import UnavailableError
from raftstate.pb.v1 import cluster_pb2, cluster_pb2_grpc
from tests.tools.bench.running import bench


def test_the_same_seed_gives_every_system_the_same_keys() -> None:
    keys = Keys("uniform:10")
    first, second = (list(itertools.islice(keys.stream(7), 5_000)) for _ in range(2))
    assert first == second
    assert set(first) == set(keys.prefilled())


def test_sequential_keys_are_new_ones_in_order() -> None:
    keys = list(itertools.islice(Keys("sequential").stream(7), 100))
    assert keys == sorted(set(keys))
    assert Keys("sequential").prefilled() == []


@pytest.mark.parametrize("spec", ["uniform", "uniform:0", "uniform:x", "zipf:3", ""])
def test_invalid_key_specs_are_refused(spec: str) -> None:
    with pytest.raises(UsageError, match="must be uniform:N"):
        Keys(spec)


@pytest.mark.gate
def test_figures_are_medians_with_their_spread_and_ratios() -> None:
    runs = {
        "raftstate": [
            Measurement(300, 2.0, 9.0, 10.0, 40),
            Measurement(100, 4.0, 5.0, 6.0, 20),
            Measurement(200, 3, 7, 8, 30),
        ],
        "etcd": [Measurement(50, 6.0, 7.0, 8.0, 15)],
    }
    figures = figures_of(Case("put", 1), Keys("sequential"), {"raftstate": "so", "etcd": "thus"}, runs)
    assert figures["systems"]["raftstate"] == {
        "ops_per_s": 200,
        "p50_ms": 3,
        "p99_ms": 7,
        "max_ms": 8,
        "cpu_us_per_op": 30,
        "runs": 3,
        "spread": {
            "ops_per_s": [100, 300],
            "p50_ms": [2, 4],
            "p99_ms": [5, 9],
            "max_ms": [6, 10],
            "cpu_us_per_op": [20, 40],
        },
        "settings": "so",
    }
    assert figures["ratio"] == {"etcd": {"ops_per_s": 4, "p50": 0.5, "cpu": 2}}


def test_every_second_run_takes_the_systems_in_reverse_order() -> None:
    assert list(in_turns("ab", 3)) == [(1, "a"), (1, "b"), (2, "b"), (2, "a"), (3, "a"), (3, "b")]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", ["raftstate", *PEERS])
async def test_every_system_can_run_its_workloads(name: str, tmp_path: Path) -> None:
    if fault := missing(name):
        pytest.skip(fault)
    keys = Keys("uniform:50")
    async with system(name).start(tmp_path) as store:
        assert len(set(store.pids)) == 3
        await prefill(store.put, keys, seed=1)
        for workload in system(name).WORKLOADS:
            measured = await run_closed(store, workload, keys, concurrency=3, seconds=0.1, seed=1)
            assert measured.ops_per_s > 0, workload
            assert measured.cpu_us_per_op > 0, workload


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("name", "uses_streams"), [("raftstate", True), ("raftstate_grpc", False)])
async def test_a_system_has_the_transport_that_its_figures_name(
    name: str, uses_streams: bool, tmp_path: Path
) -> None:
    async with system(name).start(tmp_path) as store, store.channel() as channel:
        status = await cluster_pb2_grpc.ClusterStub(channel).Status(cluster_pb2.StatusRequest())
    assert bool(status.stream_port) is uses_streams is ("TCP streams" in store.settings)


async def test_lone_calls_take_turns_and_the_first_of_a_turn_is_not_timed() -> None:
    made = []

    async def call(name: str, key: bytes, value: bytes) -> None:
        made.append(name)

    operations = {(name, "put"): partial(call, name) for name in "ab"}
    times = await lone.time_in_turns(operations, Keys("sequential").stream(1), turns=3)
    assert made == [name for name in "abbaab" for _ in range(1 + lone.TURN_CALLS)]
    assert [len(each) for each in times.values()] == [3 * lone.TURN_CALLS] * 2


@pytest.mark.slow
@pytest.mark.processes
def test_lone_returns_the_times_of_each_transport() -> None:
    done = bench("lone", "--turns", "1", "--runs", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    systems = json.loads(done.stdout)["systems"]
    assert list(systems) == ["raftstate", "raftstate_grpc", "raftstate_unary"]
    for kinds in systems.values():
        assert all(0 < kinds[kind]["p50_ms"] <= kinds[kind]["p99_ms"] for kind in ("put", "get"))


@pytest.mark.parametrize("peer", ["etcd", "redis"])
def test_the_error_about_a_missing_system_says_what_to_install(
    peer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(
        UnavailableError, match=f"{peer} is not installed .Debian: apt-get install {peer}-server"
    ):
        parse_peers(peer)


@pytest.mark.gate
def test_an_unknown_system_gives_exit_code_1() -> None:
    done = bench("compare", "--peers", "nosuch", "--seconds", "0.1")
    assert done.returncode == 1
    assert "nosuch" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", ["0", "1,x", ""])
def test_an_invalid_concurrency_gives_exit_code_2(concurrency: str) -> None:
    assert bench("write", "--concurrency", concurrency).returncode == 2


@pytest.mark.slow
@pytest.mark.processes
def test_write_returns_the_figures_of_each_concurrency() -> None:
    sizes = ("--concurrency", "1,8", "--seconds", "0.3", "--runs", "2", "--keys", "uniform:50")
    done = bench("write", *sizes, "--json", "-")
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)
    assert [row["concurrency"] for row in rows] == [1, 8]
    for row in rows:
        assert row["workload"] == "put"
        assert row["ratio"] == {}
        assert set(row["systems"]) == {"raftstate"}
        figures = row["systems"]["raftstate"]
        assert set(figures) == {
            "ops_per_s",
            "p50_ms",
            "p99_ms",
            "max_ms",
            "cpu_us_per_op",
            "runs",
            "spread",
            "settings",
        }
        assert 0 < figures["p50_ms"] <= figures["p99_ms"] <= figures["max_ms"]
        lowest, highest = figures["spread"]["ops_per_s"]
        assert 0 < lowest <= figures["ops_per_s"] <= highest


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("growth", "--turns", "0"),
        ("failover", "--stall-seconds", "-1"),
        ("lag", "--seconds", "nan"),
    ],
)
def test_an_invalid_size_gives_exit_code_2(arguments: tuple[str, ...]) -> None:
    done = bench(*arguments)
    assert done.returncode == 2
    assert f"argument {arguments[1]}: got '{arguments[2]}'" in done.stderr


@pytest.mark.slow
@pytest.mark.processes
def test_pages_returns_the_time_of_each_page_and_the_cost_of_open_ones() -> None:
    done = bench("pages", "--workflows", "20", "--times", "1", "--seconds", "0.4", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert 0 < figures["page_ms"]["workflows"]["p50"] <= figures["page_ms"]["workflows"]["max"]
    assert {"home", "workflow, 10 checkpoints a second"} <= {*figures["cpu_percent"]}


@pytest.mark.slow
@pytest.mark.processes
def test_failover_returns_how_long_writes_wait() -> None:
    done = bench("failover", "--times", "2", "--stall-seconds", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert set(figures["systems"]) == {"raftstate"}
    ours = figures["systems"]["raftstate"]
    assert len(ours["all_ms"]) == 2
    assert 0 < ours["median_ms"] <= ours["max_ms"] == max(ours["all_ms"])
    assert set(figures["stalls"]) == {"checkpoints_and_log_cuts", "snapshot", "compaction"}
    for row in figures["stalls"].values():
        assert row["writes"] > 0


@pytest.mark.slow
@pytest.mark.processes
def test_growth_returns_the_size_of_the_checkpoints() -> None:
    done = bench("growth", "--turns", "10", "--text-bytes", "10000", "--peers", "", "--json", "-")
    assert done.returncode == 0, done.stderr
    [(name, sizes)] = json.loads(done.stdout)["systems"].items()
    assert name == "raftstate"
    assert sizes["text_bytes"] == 10_000 < sizes["final_state_bytes"]
    assert sizes["stored_bytes"] > 0


@pytest.mark.parametrize("plot", [RATES_PLOT, LAG_PLOT], ids=lambda plot: plot.name)
def test_an_image_in_the_docs_shows_the_stored_figures(plot: Path) -> None:
    results = json.loads(RESULTS.read_text())
    assert is_drawn_from(plot, results), f"{plot.name} is stale; run `python -m bench.plots`"
    results["lag_one_core"]["systems"]["raftstate"]["highest"]["load_per_s"] += 1
    assert not is_drawn_from(plot, results)


def test_failover_accepts_only_systems_that_elect_a_new_leader() -> None:
    with pytest.raises(UnavailableError, match="redis is not known here; known: etcd"):
        parse_peers("redis", failover.PEERS)


@pytest.mark.slow
@pytest.mark.processes
def test_counter_returns_the_rate_the_longest_wait_and_the_smallest_share() -> None:
    done = bench("counter", "--processes", "2", "--seconds", "0.2", "--runs", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    ours = json.loads(done.stdout)["systems"]["raftstate"]
    assert (ours["adds_per_s"] > 0, ours["longest_wait_s"] > 0, 0 < ours["smallest_share"] <= 1) == (
        True,
    ) * 3


def test_a_counter_that_gives_a_total_twice_is_not_measured() -> None:
    with pytest.raises(UnavailableError, match="exactly once"):
        counter.figures_of("redis", [([(1, 0.1)], 1.0), ([(1, 0.1)], 1.0)])
