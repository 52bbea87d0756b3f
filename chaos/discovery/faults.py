"""Faults of nodes that last as long as a block. The scenario `fleet` uses them, too."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from cluster.interface import around, between
from cluster.local import LocalServices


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
