"""Clusters of three real node processes: a new one for a single test, or one that several tests share."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate import connect
from raftstate.supervisor import LocalCluster

HEALTHY_S = 30.0
"""A node that was just restarted needs some time to catch up."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A new cluster, for tests that damage it or look into its files."""
    cluster = LocalCluster(tmp_path / "cluster", nodes=3, port=0)
    with cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture(scope="package")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[LocalCluster]]:
    """Hold the shared cluster, which the first test that needs it starts. It ends after the last test of this
    package, because three idle nodes take a fifth of a processor."""
    clusters: list[LocalCluster] = []
    yield clusters
    for cluster in clusters:
        cluster.stop()


@pytest.fixture
def shared_cluster(shared: list[LocalCluster], tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """A healthy cluster without keys, which earlier tests have used. A test must leave it healthy."""
    if shared and not is_healthy(shared[0]):
        shared.pop().stop()
    if not shared:
        cluster = LocalCluster(tmp_path_factory.mktemp("shared") / "cluster", nodes=3, port=0)
        cluster.start()
        shared.append(cluster)
    shared[0].wait_for_leader()
    with connect(shared[0].url, timeout=30) as client:
        client.delete("", prefix=True)
    return shared[0]


def is_healthy(cluster: LocalCluster) -> bool:
    """Return whether all nodes run, and soon report neither errors nor alarms."""
    if cluster.deaths() or any(node.pid is None for node in cluster.nodes):
        return False
    deadline_s = time.monotonic() + HEALTHY_S
    with connect(cluster.url, timeout=HEALTHY_S) as client:
        while time.monotonic() < deadline_s:
            if not any(node.error or node.alarms for node in client.status()):
                return True
            time.sleep(0.05)
    return False
