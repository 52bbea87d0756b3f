"""A node with the shop's data, and a server in front of it: one of each for a file of tests."""

from __future__ import annotations

import pytest

from raftstate.supervisor import LocalCluster
from tests.ui import shop
from tests.ui.serving import TIMEOUT_S, serving


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("ui"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        shop.fill(cluster.url)
        yield cluster


@pytest.fixture
def url(cluster) -> str:
    return cluster.url


@pytest.fixture(scope="module")
def server(cluster):
    with serving(cluster.url, "--timeout", TIMEOUT_S) as server:
        yield server
