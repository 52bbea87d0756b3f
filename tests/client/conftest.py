from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from raftstate.client.connection import choice, known_nodes
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_watch import FakeWatches


@pytest.fixture(autouse=True)
def nodes_in_order() -> Iterator[None]:
    """Clients begin at the first node of their URL, and try the others in its order."""

    def make(addresses, _draw, **options):
        return choice.Choice(addresses, lambda address: (*addresses, address).index(address), **options)

    with pytest.MonkeyPatch.context() as patch:  # the fixture would make the tests' own patches last longer
        patch.setattr(known_nodes, "Choice", make)
        yield


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client's first call makes it busy, so it follows the leader."""
    monkeypatch.setattr(choice, "BUSY_CALLS", 1)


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
