"""Three nodes, and faults of theirs that last as long as a block."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import raftstate
from chaos.runner.tolerance import TIMEOUT_S
from cluster.interface import around, between
from cluster.local import LocalServices
from raftstate.supervisor import SERVE_COMMAND


@contextmanager
def three_nodes(
    folder: Path, behind: str | None, command: Sequence[str] = SERVE_COMMAND
) -> Iterator[tuple[LocalServices, raftstate.Client, str]]:
    """Run a cluster. Yield it, a client that knows all nodes, and the URL for members.

    `behind`: members know only a load balancer of this kind. `command`: runs a node until it is upgraded.
    """
    with closing(LocalServices(folder / "nodes", behind=behind, command=command)) as cluster:
        cluster.start()
        url = "raftstate://" + ",".join(cluster.endpoints.values())
        with raftstate.connect(url, timeout=TIMEOUT_S) as store:
            yield cluster, store, cluster.balancer or url


@contextmanager
def node_fault(cluster: LocalServices, fault: str, draw: random.Random) -> Iterator[list[str]]:
    """Make a fault such as "kill a majority", and heal it after the block. Yield the nodes that it ends."""
    nodes = names = list(cluster.names)
    if fault.endswith("a majority"):
        nodes = draw.sample(names, 2)
    elif fault.endswith("the leader"):
        nodes = [cluster.wait_for_leader()]
    match fault.split()[0]:
        case "kill" | "stop" as verb:
            end = cluster.kill if verb == "kill" else cluster.stop
            for name in nodes:
                end(name)
            yield nodes
            with ThreadPoolExecutor() as pool:  # together, so that the heal is one moment
                list(pool.map(cluster.restart, nodes))
        case "pause":
            for name in nodes:
                cluster.pause(name)
            yield []
            for name in nodes:
                cluster.resume(name)
        case "cut":
            cluster.cut(between(names, names) if fault == "cut all links" else around(nodes[0], names))
            yield []
            cluster.heal()
