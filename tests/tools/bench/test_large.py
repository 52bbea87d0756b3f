"""Tests the benchmark of a large store, and how its figures get into the manual."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import large
from bench.__main__ import parse_arguments
from bench.large import cgroups, checks, etcd, record, tables
from bench.large.data import Data, load_per_s
from bench.large.raftstate import RaftstateCluster
from bench.large.usage import ProcessTree
from bench.processes import anonymous_bytes, cpu_with_reaped, device_bytes_written
from chaos.errors import UnavailableError
from tests.tools.bench.published import stored
from tests.tools.bench.running import bench, skip_if
from tools.docs.performance_page import measurements


def a_run(keys: int = 300_000, memory: int | None = None, **ours: list[float]) -> dict[str, Any]:
    """Return the output of three runs, in which raftstate's fill takes 1, 2 and 6 s, and etcd's 4 s."""
    ours["fill_s"] = [6, 1, 2]
    runs = {
        "raftstate": [{figure: values[number] for figure, values in ours.items()} for number in range(3)],
        "etcd": [{"fill_s": 4.0}] * 3,
    }
    sizes = {"keys": keys, "value_bytes": 256, "memory": memory, "load_per_s": 2_000, "samples": 500}
    origin = {"workload": "large", "runs": 3, "commit": "abc", "machine": "a machine"}
    return sizes | origin | large.summarize(runs, {"raftstate": "so", "etcd": "thus"})


def without_large() -> dict[str, Any]:
    return {part: figures for part, figures in stored().items() if not part.startswith("large")}


def test_a_value_is_intact_only_unchanged_and_under_its_own_key() -> None:
    data = Data(10, 64)
    (key, value), (other_key, _) = data.pairs([0, 1])
    assert data.is_intact(key, value)
    assert not data.is_intact(other_key, value)
    assert not data.is_intact(key, bytes([value[0] ^ 1]) + value[1:])
    assert not data.is_intact(key, b"")


def test_large_values_get_a_lower_rate_and_smaller_batches() -> None:
    assert [load_per_s(size) for size in (256, 64 << 10, 1 << 20)] == [2_000, 64, 4]
    assert [Data(10, size).fitting(128, 1 << 20) for size in (256, 64 << 10, 1 << 20)] == [128, 16, 1]


@pytest.mark.parametrize(
    "wrong", ["--keys=9", "--value-bytes=4", "--value-bytes=2MiB", "--memory=1GB", "--parts=join,nap"]
)
def test_meaningless_options_are_refused(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(["large", wrong])
    assert f"got {wrong.partition('=')[2]!r}" in capsys.readouterr().err


def test_a_size_that_the_disk_cannot_hold_is_refused_at_once() -> None:
    with pytest.raises(UnavailableError, match="choose a smaller size"):
        large.run(parse_arguments(["large", "--systems=raftstate", f"--keys={10**15}"]))


def test_a_limit_of_memory_needs_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    with pytest.raises(UnavailableError, match="needs root"), cgroups.memory_groups(1 << 30):
        pass


@pytest.mark.slow
@pytest.mark.processes
def test_children_count_while_they_live_and_their_cpu_time_also_afterwards() -> None:
    program = "import time\nheld = b'x' * 50_000_000\nwhile time.process_time() < 0.2: pass\nprint()\ninput()"
    # The shell stays, so the program is a grandchild.
    command = ["sh", "-c", '"$0" -u -c "$1"; :', sys.executable, program]
    tree, before_s = ProcessTree(), cpu_with_reaped()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        shell.stdout.readline()
        tree.update()
        tree.update()
        assert tree.anonymous_bytes(shell.pid) > anonymous_bytes(shell.pid) + 50_000_000
        assert cpu_with_reaped() - before_s >= 0.2
        shell.communicate(b"\n")
    assert cpu_with_reaped() - before_s >= 0.18  # the kernel reports it in steps of 10 ms


def test_the_table_has_medians_ranges_and_ratios_and_says_what_is_not_available() -> None:
    assert device_bytes_written(Path("/proc")) is None
    headings, rows = tables.costs(a_run())
    assert headings == ("", "raftstate", "etcd", "over etcd")
    assert rows == [
        ("fill, s", "2 (1 to 6)", "4", "0.50"),
        ("written for a late put, kB", "not available", "not available", ""),
        ("written for a mean put, kB", "not available", "not available", ""),
    ]


def test_a_flaw_of_one_run_is_reported_though_the_median_hides_it() -> None:
    assert tables.caveats(a_run(join_snapshots=[1, 0, 1], join_load_cut=[0, 1, 0])) == [
        "The wiped member of raftstate caught up from the log, without a snapshot.",
        "The load on raftstate ended before the join did, so those figures are too good.",
    ]


def test_the_page_has_the_sections_only_once_they_are_recorded() -> None:
    results = without_large()
    assert "large store" not in measurements(results)
    for run in (a_run(), a_run(3_000_000, 1 << 30), a_run(1_000), a_run(3_000_000, 1 << 30)):
        results = record.merged(results, run)
    lines = measurements(results).splitlines()
    assert "## A large store" in lines
    assert "This part had 3 runs at commit `abc`: a machine." in lines
    assert "| fill, s | 2.00 | ≈0.50 |" in lines
    assert "## Sizes that were tried" in lines
    assert "|  | 1,000 values of 256 bytes | 3,000,000 values of 256 bytes, 1 GiB of memory |" in lines


def test_the_page_shows_an_election_of_a_single_run() -> None:
    run = a_run(join_elections=[0, 1, 0], steady_elections=[0, 0, 0])
    lines = measurements(without_large() | {"large": run}).splitlines()
    assert [line for line in lines if line.startswith("| elections")] == [
        "| elections, join | 0 (0 to 1) |  |"
    ]


def test_the_output_of_another_benchmark_is_not_recorded() -> None:
    with pytest.raises(ValueError, match="not the output of"):
        record.merged({}, {"workload": "lag"})


@pytest.mark.slow
@pytest.mark.processes
async def test_a_missing_key_and_an_old_value_fail_the_verification(tmp_path: Path) -> None:
    data = Data(10, 64)
    cluster = RaftstateCluster(tmp_path, data, [])
    try:
        await cluster.start_all()
        await cluster.connect()
        address = cluster.addresses[cluster.follower]
        await cluster.put(data.pairs(range(9)))
        with pytest.raises(UnavailableError, match="9 keys instead of 10"):
            await checks.verify(cluster, address, {})
        await cluster.put(data.pairs([9]))
        sample = await checks.take_sample(cluster)
        await checks.verify(cluster, address, sample)
        await cluster.put(data.pairs([3]))
        with pytest.raises(UnavailableError, match="1 of 10 values"):
            await checks.verify(cluster, address, sample)
    finally:
        await cluster.disconnect()
        cluster.stop()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", large.SYSTEMS)
def test_a_tiny_store_goes_through_all_parts(name: str) -> None:
    skip_if(etcd.missing() if name == "etcd" else None)
    done = bench("large", "--keys", "2000", "--samples", "5", "--systems", name, "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    its = figures["systems"][name]
    assert [figure for figure in tables.COSTS | tables.PEAKS if figure not in its] in (
        [],
        ["put_device_kb", "mean_put_device_kb"],
    )
    assert (its["join_verified_values"], its["restore_verified_values"]) == (1_000, 1_000)
    loads = [load for load in tables.LOADS if its.get(f"{load}_lag_samples", 0) > 0]
    assert loads == (["steady", "join", "replace"] if name == "etcd" else list(tables.LOADS))
    alone = figures | {"systems": {"raftstate": its}}  # the page shows no run without raftstate
    assert "| full scan, s | " in measurements(without_large() | {"large": alone})


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create cgroups")
def test_a_node_that_exceeds_its_memory_fails_the_run_and_leaves_no_cgroup() -> None:
    before = set(cgroups.CGROUPS.rglob("raftstate-bench-*"))
    done = bench("large", "--keys", "10", "--systems", "raftstate", "--parts", "", "--memory", "8MiB")
    if "needs cgroups" in done.stdout:
        pytest.skip("only root can create cgroups, and only where they are writable")
    assert done.returncode == 1
    assert "the kernel killed a process at the limit of --memory" in " ".join(done.stdout.split())
    assert set(cgroups.CGROUPS.rglob("raftstate-bench-*")) <= before
