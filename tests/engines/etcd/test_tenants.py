"""What a user may do beside another tenant."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import raftstate
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.engines.etcd import watches
from raftstate.engines.etcd.calls import STATUS
from raftstate.engines.etcd.logins import LoggedIn
from tests.engines.etcd.shared import ROOT, shared_etcd
from tests.support.etcd_server import needs_etcd

pytestmark = [needs_etcd, pytest.mark.processes]


async def test_a_watch_that_the_user_may_not_have_ends_with_the_reason(store: raftstate.AsyncClient) -> None:
    async with store.watch(prefix="app/") as own:
        for prefix in ("other/", "third/"):
            with pytest.raises(raftstate.FailedPreconditionError, match="must be allowed to read and write"):
                async with store.watch(prefix=prefix):
                    pass
        await store.put("app/a", b"")
        assert (await own.next()).key == b"app/a"


async def test_the_keys_of_another_tenant_can_t_be_read(store: raftstate.AsyncClient) -> None:
    with pytest.raises(raftstate.PermissionDeniedError):
        await store.get("other/kept")


async def test_leases_are_listed_or_refused_with_the_reason(store: raftstate.AsyncClient) -> None:
    """Which of the two depends on the release of etcd."""
    async with store.lease(60) as lease:
        [found] = await asyncio.gather(store.leases(), return_exceptions=True)
        if isinstance(found, raftstate.PermissionDeniedError):
            assert "lists leases only to a user who may read the keys of all" in found.message
        else:
            assert lease.id in [each.id for each in found]


async def test_a_user_who_may_not_ask_for_the_status_finds_a_member(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only some releases refuse the status, so it is refused here on all."""
    unary = LoggedIn.unary

    async def deny_status(members, address, method, *others, **options):
        if method is STATUS:
            raise RpcFailure(address, StatusCode.PERMISSION_DENIED, "etcdserver: permission denied", None)
        return await unary(members, address, method, *others, **options)

    monkeypatch.setattr(LoggedIn, "unary", deny_status)
    monkeypatch.setattr(watches, "LOOK_S", 0.01)
    async with raftstate.connect_async(url, timeout=30) as store, store.watch("app/a") as watch:
        await store.put("app/a", b"1")
        assert (await watch.next()).value == b"1"


@pytest.mark.gate
def test_the_models_work_with_the_prefixes_that_the_manual_names(tmp_path: Path) -> None:
    with shared_etcd(tmp_path) as etcd, raftstate.connect(etcd.url, timeout=30) as store:
        for prefix in ("\x07queue", "\x07conversation", "\x07log"):
            etcd.etcdctl(ROOT, "role", "grant-permission", "app", "--prefix", "readwrite", prefix)
        job = store.queue("mail").add(20)
        store.queue("mail").work(lambda job: 21, until_empty=True)
        assert job.result() == 21
        store.conversation("chat").append("hello")
        assert [message.content for message in store.conversation("chat").messages()] == ["hello"]
        with store.lock("app/lock"):
            store.put("app/expiring", b"", ttl=60)
