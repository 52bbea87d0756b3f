"""A client that has seen what a restored etcd lacks raises `WrongClusterError`. Other clients go on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.engines.etcd import members
from raftstate.engines.etcd.calls import RANGE
from raftstate.engines.etcd.restores import History
from raftstate.pb.etcd import rpc_pb2 as etcd
from tests.engines.etcd.shared import ROOT, shared_etcd, with_etcd
from tests.support.etcd_server import EtcdServer

RESTORED = "the etcd was restored from a snapshot"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EtcdServer]:
    with shared_etcd(tmp_path) as server:
        yield server


@pytest.fixture
def url(server: EtcdServer) -> str:
    return server.url


@pytest.fixture
def connect_options() -> dict[str, float]:
    """A restored etcd doesn't answer an old token, and a read waits a fifth of this before it tries again."""
    return {"timeout": 20}


def save(server: EtcdServer, folder: Path) -> Path:
    server.etcdctl(ROOT, "snapshot", "save", str(folder / "snapshot"))
    return folder / "snapshot"


def restore(server: EtcdServer, snapshot: Path, writes: int = 0) -> None:
    """Restore a snapshot, and let another client write. This blocks the test's loop, and so its clients."""
    server.restore(snapshot)
    server.restart(server.addresses[0])
    with raftstate.connect(server.url, timeout=60) as other:
        for _ in range(writes):
            other.put("app/new", b"")


@with_etcd
@pytest.mark.parametrize("writes", [0, 20])
@pytest.mark.parametrize("has_seen_by", ["put", "get", "watch"])
async def test_lost_writes_are_noticed_even_if_the_revision_has_caught_up(
    server: EtcdServer,
    store: raftstate.AsyncClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    has_seen_by: str,
    writes: int,
) -> None:
    if writes:
        monkeypatch.setattr(members, "QUIET_S", 0)  # a real restore takes longer than that
    await store.put("app/a", b"kept")
    snapshot = save(server, tmp_path)
    if has_seen_by == "put":
        await store.put("app/a", b"lost")
    elif has_seen_by == "get":
        server.etcdctl(ROOT, "put", "app/a", "lost")
        await store.get("app/a")
    else:
        async with store.watch("app/a") as watch:
            server.etcdctl(ROOT, "put", "app/a", "lost")
            await watch.next()
    restore(server, snapshot, writes)
    for call in (
        lambda: store.get("app/a"),
        lambda: store.put("app/a", b""),
        store.watch("app/a").__aenter__,
    ):
        with pytest.raises(raftstate.WrongClusterError, match=RESTORED):
            await call()
    assert store._transport.has_lost_commits()
    async with raftstate.connect_async(server.url, timeout=60) as new:
        assert (await new.get("app/a")).value == b"kept"


@with_etcd
async def test_an_open_watch_ends(server: EtcdServer, store: raftstate.AsyncClient, tmp_path: Path) -> None:
    snapshot = save(server, tmp_path)
    async with store.watch(prefix="app/") as watch:
        await store.put("app/a", b"lost")
        await watch.next()
        restore(server, snapshot, writes=5)
        with pytest.raises(raftstate.WrongClusterError, match=RESTORED):
            await watch.next(60)


@with_etcd
async def test_a_client_that_has_seen_a_later_term_does_not_wait_for_ever(
    server: EtcdServer, store: raftstate.AsyncClient, tmp_path: Path
) -> None:
    """A restored etcd begins with the first term again, and a client believes no leader of an older term."""
    server.restart(server.addresses[0])
    await store.put("app/a", b"kept")
    restore(server, save(server, tmp_path))
    with pytest.raises(raftstate.WrongClusterError, match=RESTORED):
        await store.get("app/a")


@with_etcd
async def test_a_client_goes_on_if_nothing_that_it_has_seen_is_lost(
    server: EtcdServer, store: raftstate.AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "QUIET_S", 0)
    await store.put("app/a", b"1")
    snapshot = save(server, tmp_path)
    server.etcdctl(ROOT, "put", "app/unseen", "")
    restore(server, snapshot)
    revision = (await store.put("app/a", b"2")).revision
    await store.get("app/a")
    server.etcdctl(ROOT, "del", "app/a")
    server.etcdctl(ROOT, "compact", str(revision + 1))
    server.restart(server.addresses[0])
    assert await store.get("app/a") is None


def test_a_header_that_a_proxy_has_made_up_is_no_history() -> None:
    """etcd's gRPC proxy confirms a watch with its first revision, which the etcd may not have reached."""
    history, real = History(), etcd.Header(cluster_id=1, revision=9, raft_term=3)
    history.note(etcd.Header(revision=10))
    history.note(real)
    assert not history.seen.is_ahead_of(real)


async def test_a_member_that_lags_behind_is_no_restore() -> None:
    history = History()
    history.note(etcd.Header(cluster_id=1, revision=9, raft_term=3), b"a", 9)
    asked = []

    async def member(method, request):
        """It catches up for a linearizable read, and learns the term with the next entry."""
        asked.append(method.name)
        if method is not RANGE:
            return None
        revision, term = (5 if request.serializable else 9), (3 if "Lease/LeaseRevoke" in asked else 2)
        header = etcd.Header(cluster_id=1, revision=revision, raft_term=term)
        return etcd.RangeResponse(header=header, kvs=[etcd.KeyValue(key=b"a", mod_revision=revision)])

    await history.verify(member)
    assert asked == ["KV/Range", "KV/Range", "Lease/LeaseRevoke", "KV/Range"]
