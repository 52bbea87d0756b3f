"""Tests the benchmark of how soon followers show a write."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path

import pytest

from bench.lag_probe import Probe, Sighting, Write, lags
from bench.load import without_garbage_collection
from bench.systems import etcd
from raftstate import connect_async
from tests.tools.bench.test_agents import skip_if
from tests.tools.bench.test_bench import bench


def test_a_write_arrives_with_the_first_read_of_its_revision_or_a_later_one() -> None:
    # The second write overtakes the first, and the follower shows the third before its writer hears of it.
    writes = [Write(0, 3, 7), Write(1, 2, 5), Write(6, 9, 8)]
    assert lags(writes, [Sighting(0, 0), Sighting(6, 4), Sighting(8, 7)]) == {
        "acknowledged_ms": [3_000, 1_000, 3_000],
        "propagation_ms": [7_000, 3_000, 1_000],
        "after_acknowledgement_ms": [4_000, 2_000, 0],
    }


async def test_a_refused_write_is_sent_again_and_measured() -> None:
    class Refusing:
        errors = OSError
        calls = 0

        async def put_for_revision(self, key: bytes) -> int:
            self.calls += 1
            if self.calls < 3:
                raise OSError
            return 1

        async def read_at_follower(self, key: bytes) -> tuple[int, None]:
            return int(self.calls == 3), None

    with without_garbage_collection():
        assert not gc.isenabled()
        times = await Probe(Refusing()).run(0.001)
    assert gc.isenabled()
    assert len(times["propagation_ms"]) == 1


@pytest.mark.slow
@pytest.mark.processes
async def test_concurrent_puts_share_transactions_that_etcd_accepts(tmp_path: Path) -> None:
    skip_if(etcd.missing())
    keys = [b"%03d" % number for number in (*range(200), 199)]
    async with etcd.start(tmp_path) as store, etcd.writer(store.address, batched=True) as put:
        await asyncio.gather(*(put(key, b"") for key in keys))
        async with connect_async(f"etcd://{store.address}") as client:
            rows = await client.range(b"0", b"2")
    assert (len(rows.kvs), len({row.mod_revision for row in rows.kvs[:-1]}), rows.kvs[-1].version) == (
        200,
        2,
        2,
    )


@pytest.mark.slow
@pytest.mark.processes
def test_lag_returns_the_delays_of_each_system_under_each_load() -> None:
    skip_if(etcd.missing())
    done = bench("lag", "--seconds", "0.3", "--peers", "etcd-batched", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert figures["highest_per_s"]["raftstate"] > 0
    ours, batched = figures["systems"].values()
    assert (list(ours), list(batched)) == (["idle", "load50", "load80", "overload"], ["load50", "load80"])
    for row in (*ours.values(), *batched.values()):
        lag = row["propagation_ms"]
        assert 0 < lag["p50"] <= lag["p99"] <= lag["max"]
        assert 0 <= row["after_acknowledgement_ms"]["max"] < lag["max"]
        assert 0 <= row["stolen_percent"] < 100
    assert ours["idle"]["bound_ms"]["p50"] > 0
    assert ours["idle"]["load_per_s"] == 0 < ours["load50"]["load_per_s"]
