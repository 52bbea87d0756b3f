"""A member of a cluster remembers the ages of revisions over its restarts."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate.server.machine.types import Birth
from raftstate.server.node.files import saved_ages
from raftstate.server.node.files.saved_ages import SavedAges
from tests.server.node.consensus.rig import done

RETENTION_S = 20


class InPlace:
    """Stands for a thread, because the simulation has no event loop."""

    def __init__(self, name: str) -> None:
        pass

    def run(self, work, done) -> None:
        done(work())


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> SimCluster:
    monkeypatch.setattr(saved_ages, "Workers", InPlace)
    monkeypatch.setattr(saved_ages, "durable_write", lambda path, content: path.write_bytes(content) and None)
    cluster = SimCluster(3, 1, retention_s=RETENTION_S, log_margin=10)
    cluster.elect()
    cluster.run_for(3)  # it gets its birth, and a checkpoint
    return cluster


def restart(cluster: SimCluster, folder: Path, *, down_s: float = 0) -> None:
    for node in cluster.nodes.values():
        node.crash()
    cluster.run_for(down_s)
    for node in cluster.nodes.values():
        node.start()
        (folder / str(node.id)).mkdir(exist_ok=True)
        node.driver.add(SavedAges(node.driver, node.driver.housekeeping.ages, folder / str(node.id)))
    cluster.elect()


@pytest.mark.gate
@pytest.mark.parametrize("run_s", [0.6, 7])
def test_history_is_compacted_although_no_node_runs_for_that_long(
    cluster: SimCluster, tmp_path: Path, run_s: float
) -> None:
    done(cluster, cluster.put(cluster.elect().id, "a"))
    up_ns = 0
    while cluster.elect().machine.compacted_revision < 2:
        assert up_ns < 2.5e9 * RETENTION_S
        began_ns = cluster.time.now_ns
        restart(cluster, tmp_path, down_s=100)
        cluster.run_for(run_s)
        up_ns += cluster.time.now_ns - began_ns - 100e9
    assert up_ns >= 1e9 * RETENTION_S


def damage(file: Path) -> None:
    file.write_bytes(b"x" + file.read_bytes()[1:])


def of_another_birth(file: Path) -> None:
    saved = saved_ages._Saved(Birth(1, 1), [saved_ages.Age(2, 15_000)])
    file.write_bytes(saved_ages.with_checksum(saved_ages.msgspec.msgpack.encode(saved)))


@pytest.mark.parametrize(
    ("change", "compacted"), [(Path.touch, 2), (Path.unlink, 0), (damage, 0), (of_another_birth, 0)]
)
def test_without_a_usable_file_the_history_stays_longer(
    cluster: SimCluster, tmp_path: Path, change, compacted: int
) -> None:
    restart(cluster, tmp_path)
    done(cluster, cluster.put(cluster.elect().id, "a"))
    cluster.run_for(RETENTION_S - 3)
    for file in list(tmp_path.glob("*/ages")):
        change(file)
    restart(cluster, tmp_path)
    cluster.run_for(7)
    assert cluster.elect().machine.compacted_revision == compacted


def test_an_idle_cluster_stops_writing_the_file(cluster: SimCluster, tmp_path: Path) -> None:
    restart(cluster, tmp_path)
    done(cluster, cluster.put(cluster.elect().id, "a"))
    cluster.run_for(RETENTION_S + 3)
    files = list(tmp_path.glob("*/ages"))
    for file in files:
        file.unlink()
    cluster.run_for(5)
    assert (len(files), list(tmp_path.glob("*/ages"))) == (3, [])
