"""Real nodes that are paused, cut off or have wrong clocks never return data older than they say."""

from __future__ import annotations

import random
import threading
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path

import pytest

import raftstate
from cluster.interface import around
from cluster.local import LocalServices
from raftstate.client.watch.mirror import now_ns

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_no_read_is_older_than_it_says_despite_pauses_cuts_and_wrong_clocks(tmp_path: Path) -> None:
    rng = random.Random(7)
    acknowledged = [0]
    """acknowledged[N] is the time at which the write of the number N was acknowledged."""
    ends = threading.Event()
    nodes = LocalServices(tmp_path / "cluster", clocks=True)

    def write(store: raftstate.Client) -> None:
        while not ends.is_set():
            store.put("n", b"%d" % len(acknowledged))
            acknowledged.append(now_ns())

    def disturb() -> None:
        while not ends.is_set():
            name = rng.choice(sorted(nodes.names))
            fault = rng.choice(("pause", "cut", "clock"))
            if fault == "pause":
                nodes.pause(name)
            elif fault == "cut":
                nodes.cut(around(name, nodes.names))
            else:
                nodes.shift_clock(name, rng.uniform(-3_600, 3_600))
            ends.wait(rng.uniform(0.1, 1.0))
            if fault == "pause":
                nodes.resume(name)
            nodes.heal()
            ends.wait(rng.uniform(0.1, 0.5))

    def read(endpoint: str, ages_ms: list[float]) -> None:
        """Read from one node, and check the age that it states. No write that the answer lacks may be
        older."""
        with raftstate.connect(endpoint, timeout=1) as store:
            while not ends.is_set():
                began_ns = now_ns()
                how: raftstate.Consistency = "bounded" if len(ages_ms) % 2 else "local"
                bound = {"max_lag_ms": 200} if how == "bounded" else {}
                try:
                    pair = store.get("n", consistency=how, if_stale="fail", **bound)
                except (raftstate.DeadlineError, raftstate.NoLeaderError):
                    continue
                assert pair is not None
                if pair.staleness_ms is None:
                    ages_ms.append(0)
                    continue
                shown = int(pair.value)
                if shown + 1 < len(acknowledged):
                    assert (began_ns - acknowledged[shown + 1]) / 1e6 <= pair.staleness_ms
                ages_ms.append(pair.staleness_ms)

    with closing(nodes), ThreadPoolExecutor() as pool:
        nodes.start()
        with raftstate.connect(",".join(nodes.endpoints.values()), timeout=30) as writer:
            writer.put("n", b"0")
            for endpoint in nodes.endpoints.values():
                with raftstate.connect(endpoint, timeout=30) as store:
                    while store.get("n", consistency="local") is None:
                        pass  # the node has not applied the write yet
            ages = {endpoint: list[float]() for endpoint in nodes.endpoints.values()}
            works = [pool.submit(write, writer), pool.submit(disturb)]
            works += [pool.submit(read, *each) for each in ages.items()]
            wait(works, timeout=15, return_when=FIRST_EXCEPTION)
            ends.set()
            for work in works:
                work.result()
    told = [age for each in ages.values() for age in each]
    assert len(told) > 100
    assert max(told) > 200  # from a node that was cut off
