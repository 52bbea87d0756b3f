"""Nodes with the real machine and watches, for locks and elections."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.client.watched_cluster import WatchedCluster


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WatchedCluster]:
    async with WatchedCluster(monkeypatch) as cluster:
        yield cluster
