"""A mirror always states its true age while real nodes are paused and killed."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from pathlib import Path

import pytest

import raftstate
from raftstate.client.watch.mirror import now_ns
from raftstate.supervisor import LocalCluster

pytestmark = pytest.mark.processes


async def serving(client: raftstate.AsyncClient) -> str | None:
    """Return the node that sends the events to this client's watches."""
    return client._connected().watcher._serving


@pytest.mark.slow
def test_a_mirror_is_never_older_than_it_says_while_nodes_are_paused_and_killed(tmp_path: Path) -> None:
    rng = random.Random(7)
    acknowledged = [0]
    """acknowledged[N] is the time at which the write of the number N was acknowledged."""
    ends = threading.Event()

    def write(store: raftstate.Client) -> None:
        while not ends.is_set():
            store.put("n", b"%d" % len(acknowledged))
            acknowledged.append(now_ns())

    def disturb(cluster: LocalCluster, reader: raftstate.Client) -> None:
        while not ends.is_set():
            # Prefer the node that sends the mirror its events.
            served_by = reader._run(serving(reader._async))
            names = [node.name for node in cluster.nodes if node.endpoint == served_by or rng.random() < 0.3]
            name = rng.choice(names or ["n1"])
            if rng.random() < 0.3:
                cluster.kill(name)
                cluster.restart(name)
            else:
                pid = cluster.node(name).pid
                os.kill(pid, signal.SIGSTOP)
                time.sleep(rng.uniform(0.05, 1.5))
                os.kill(pid, signal.SIGCONT)
            time.sleep(rng.uniform(0.0, 1.0))

    with (
        LocalCluster(tmp_path, nodes=3, port=0) as cluster,
        raftstate.connect(cluster.url, timeout=30) as writer,
        raftstate.connect(cluster.url, timeout=30) as reader,
    ):
        writer.put("n", b"0")
        with reader.mirror("") as copy:
            threads = [
                threading.Thread(target=write, args=[writer]),
                threading.Thread(target=disturb, args=[cluster, reader]),
            ]
            for thread in threads:
                thread.start()
            try:
                until_s = time.monotonic() + 20
                while time.monotonic() < until_s:
                    read_ns, age_ms, shown = now_ns(), copy.staleness_ms, int(copy["n"])
                    missed_ns = acknowledged[shown + 1] if shown + 1 < len(acknowledged) else read_ns
                    assert (read_ns - missed_ns) / 1e6 <= age_ms
                    time.sleep(0.001)
            finally:
                ends.set()
                for thread in threads:
                    thread.join()
            copy.sync()
            assert int(copy["n"]) == len(acknowledged) - 1
    assert len(acknowledged) > 100
