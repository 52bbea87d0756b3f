from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.client.fake_cluster import FakeCluster
from tests.client.fake_watch import FakeWatches


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster() as cluster:
        yield cluster


@pytest.fixture
def url(cluster: FakeCluster) -> str:
    return cluster.url


@pytest.fixture
def connect_options() -> dict[str, object]:
    """These tests check the defaults."""
    return {}


@pytest.fixture
async def nodes() -> AsyncIterator[FakeWatches]:
    nodes = FakeWatches()
    yield nodes
    await nodes.close()
