from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from raftstate.client.connection import choice, known_nodes
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_watch import FakeWatches
from tests.client.real_node import RealNode, running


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
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RealNode]:
    with pytest.MonkeyPatch.context() as patch:
        async with running(tmp_path_factory.mktemp("node"), patch) as node:
            yield node


@pytest.fixture
def url(request: pytest.FixtureRequest) -> str:
    """The real `node`, unless the test uses the fake `cluster`."""
    return request.getfixturevalue("cluster" if "cluster" in request.fixturenames else "node").url


@pytest.fixture
def connect_options(request: pytest.FixtureRequest, connect_options: dict[str, object]) -> dict[str, object]:
    """Tests on the fake check the defaults. A real node may have to wait for its disk."""
    return {} if "cluster" in request.fixturenames else connect_options


@pytest.fixture
async def nodes() -> AsyncIterator[FakeWatches]:
    nodes = FakeWatches()
    yield nodes
    await nodes.close()
