"""Writes, crashes and cuts at random, with logs so short that snapshots are needed all the time."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, was_applied
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.peers.messages import Outcome, PeerBody
from tests.server.node.snapshots.rig import healthy, tamper_with_snapshots


def random_schedule(seed: int) -> int:
    """Run writes, crashes, cuts and unreliable transfers on nodes with very short logs. Return how many
    snapshots were installed."""
    cluster = SimCluster(3, seed, log_margin=seed % 4)
    draw = cluster.random
    written: dict[str, list[Outcome]] = {}

    def unreliable(_sender: int, _to: int, _body: PeerBody) -> list[float]:
        times = draw.choice([0, 1, 1, 1, 1, 1, 1, 2])
        return [draw.choice([0.0005, 0.002, 0.02]) for _ in range(times)]

    tamper_with_snapshots(cluster, unreliable)
    for step in range(60):
        node = cluster.nodes[draw.choice(cluster.ids)]
        match draw.choice(["put", "put", "put", "put", "crash", "start", "start", "isolate", "heal", "wait"]):
            case "put" if node.alive:
                for n in range(draw.randrange(1, 5)):
                    key = f"{step}/{n}"
                    written[key] = cluster.put(node.id, key, "v" * 40)
            case "crash" if node.alive and sum(each.alive for each in cluster.nodes.values()) > 1:
                cluster.crash(node.id)
            case "start" if not node.alive:
                node.start()
            case "isolate" if not cluster.cut:
                cluster.isolate(node.id)
            case "heal":
                cluster.cut.clear()
        cluster.run_for(draw.choice([0.001, 0.02, 0.2, 0.6]))
    cluster.cut.clear()
    for node in cluster.nodes.values():
        if not node.alive:
            node.start()
    cluster.elect()
    last = cluster.put(cluster.elect().id, "last")
    cluster.run_until(lambda: last, seconds=20)
    healthy(cluster)
    acknowledged = [key for key, outcomes in written.items() if was_applied(outcomes)]
    keys = {key for key, _ in cluster.nodes[1].tables.scan(Table.INDEX)}
    lost = [key for key in acknowledged if not any(key.encode() in held for held in keys)]
    assert lost == []
    return sum(len(node.installed) for node in cluster.nodes.values())


@pytest.mark.slow
@pytest.mark.case(39)
@pytest.mark.parametrize("base", range(4))
def test_random_schedules_lose_no_write_and_end_with_equal_states(base: int) -> None:
    assert sum(random_schedule(seed) for seed in range(base * 10, base * 10 + 10)) > 0


@pytest.mark.prove
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("base", range(10))
def test_many_random_schedules_lose_no_write(base: int) -> None:
    assert sum(random_schedule(seed) for seed in range(1_000 + base * 100, 1_100 + base * 100)) > 0
