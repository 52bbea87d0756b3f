"""Programs cope with a proxy's default limits of size and time."""

import asyncio
import time
from collections import Counter

import pytest

import raftstate
from cluster.balancer import KINDS
from raftstate.client.runtime import fork
from tests.real.balancers.support import behind

pytestmark = pytest.mark.processes


@pytest.mark.gate
@pytest.mark.parametrize("is_forked", [False, True])
async def test_only_a_write_above_the_limit_fails_and_its_error_names_the_limit(
    tmp_path, monkeypatch, is_forked
):
    with behind("nginx", tmp_path, tuned=False) as cluster:
        monkeypatch.setattr(fork, "may_use_grpc", lambda: not is_forked)
        async with raftstate.connect_async(cluster.balancer, timeout=120) as store:
            sizes = [100_000] * 20 + [2 << 20] + [100_000] * 20
            puts = (store.put(f"k/{number}", bytes(size)) for number, size in enumerate(sizes))
            outcomes = await asyncio.gather(*puts, return_exceptions=True)
            assert [each for each in outcomes if isinstance(each, Exception)] == [outcomes[20]]
            assert "HTTP 413" in str(outcomes[20])
            assert "client_max_body_size" in str(outcomes[20])
            assert [pair.version async for pair in store.scan(prefix="k/")] == [1] * 40


@pytest.mark.gate
@pytest.mark.parametrize("kind", KINDS)
def test_the_largest_value_passes_the_configuration_of_the_manual(tmp_path, kind):
    with behind(kind, tmp_path) as cluster, raftstate.connect(cluster.balancer, timeout=120) as store:
        store.put("k", bytes(8 << 20))
        assert store.get("k").value == bytes(8 << 20)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seconds", [pytest.param(70, marks=pytest.mark.slow), pytest.param(600, marks=pytest.mark.prove)]
)
async def test_a_worker_outlives_the_streams_that_traefik_ends_each_minute(tmp_path, seconds):
    calls, count = Counter(), 0

    async def run(job):
        calls[job.data] += 1
        await job.step("wait", asyncio.sleep, 0.2)
        return job.data

    with behind("traefik", tmp_path, tuned=False) as cluster:
        async with raftstate.connect_async(cluster.balancer) as store:
            queue, end = store.queue("q", retries=0), time.monotonic() + seconds
            async with queue.worker(run):
                while time.monotonic() < end:
                    job = await queue.add(count, timeout=60)
                    assert await job.result(120) == count
                    count += 1
    print(f"{count:,} jobs in {seconds} s")
    assert calls == Counter(range(count))
