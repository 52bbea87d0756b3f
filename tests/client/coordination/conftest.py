"""Nodes with the real machine and watches, for locks and elections."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import raftstate
from tests.client.watched_cluster import WatchedCluster


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WatchedCluster]:
    async with WatchedCluster(monkeypatch) as cluster:
        yield cluster


@pytest.fixture
async def store(cluster: WatchedCluster) -> AsyncIterator[raftstate.AsyncClient]:
    async with cluster.connect() as store:
        yield store
