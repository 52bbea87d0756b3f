"""Batches fit an encrypted etcd, which counts each encryption key of a transaction as one more operation."""

from collections.abc import Iterator

import pytest

import raftstate
from tests.support.etcd_server import EtcdServer, needs_etcd

pytestmark = [pytest.mark.processes, needs_etcd]

OWNERS = [f"user {number}" for number in range(45)]


@pytest.fixture(scope="module")
def sealed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[raftstate.Client]:
    keys = raftstate.Keyring(lambda _: bytes(range(32)), "first")
    with (
        EtcdServer(tmp_path_factory.mktemp("etcd")) as server,
        raftstate.connect(server.url, keys=keys) as store,
    ):
        yield store


@pytest.mark.parametrize("size_bytes", [1, 49_700])
def test_many_jobs_are_added(sealed: raftstate.Client, size_bytes: int) -> None:
    ids = [f"{size_bytes}-{number:060}" for number in range(45)]
    assert all(job.new for job in sealed.queue("q" * 60).add_many([bytes(size_bytes)] * 45, ids=ids))


def test_the_jobs_of_many_owners_get_their_lists_and_become_due(sealed: raftstate.Client) -> None:
    queue = sealed.queue("owned")
    for owner in OWNERS:
        queue.add(owner=owner, delay=0.001)
    start, end = queue._async._rows.span("newest")
    sealed.delete(start, range_end=end)
    sealed.upkeep()
    assert sealed.range(start, end).count == 2 * len(OWNERS)
    queue.work(lambda job: None, until_empty=True)
    assert queue.stats().done == len(OWNERS)


@pytest.mark.parametrize("has_owners", [False, True])
def test_many_items_of_langgraph_are_put(sealed: raftstate.Client, has_owners: bool) -> None:
    put = pytest.importorskip("langgraph.store.base").PutOp
    from raftstate.integrations.langgraph import RaftStore

    memory = RaftStore(sealed, owner=(lambda namespace: namespace[0]) if has_owners else None)
    memory.batch([put((owner,), str(has_owners), {"n": has_owners}) for owner in OWNERS])
    assert len(memory.search((), filter={"n": has_owners}, limit=100)) == len(OWNERS)
