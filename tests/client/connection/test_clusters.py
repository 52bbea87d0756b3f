"""Clients that find nodes of two clusters write to at most one, and report what they found."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import raftstate
from raftstate import DeadlineError, IndefiniteError, NoLeaderError, WrongClusterError
from raftstate.client.connection import discovery
from raftstate.pb.v1 import cluster_pb2
from tests.client.fake_cluster import FakeCluster, FakeNode
from tests.server.machine.rig import Rig

AsyncClient = raftstate.AsyncClient
OURS, OTHER = "00000000000000c1", "00000000000000c2"


async def watch(store: AsyncClient) -> None:
    async with store.watch("k"):
        pass


async def lease(store: AsyncClient) -> None:
    async with store.lease(5):
        pass


CALLS: list[Callable[[AsyncClient], Awaitable[Any]]] = [
    lambda store: store.put("k", b"1"),
    lambda store: store.get("k"),
    lambda store: store.get("k", consistency="local"),
    lambda store: store.members(),
    lambda store: store.remove_members("n1"),
    lambda store: store.status(),
    watch,
    lease,
]


@pytest.fixture
async def other() -> AsyncIterator[FakeCluster]:
    """A cluster of one."""
    async with FakeCluster(size=1, cluster_id=0xC2) as other:
        yield other


def untouched(cluster: FakeCluster) -> bool:
    """Return whether no client has read, written, or opened a session."""
    return not (cluster.reads or cluster.batches or cluster.sessions or cluster.member_requests)


async def replace(node: FakeNode, cluster: FakeCluster) -> None:
    """Let a node of another cluster serve at a node's address."""
    await node.stop()
    stranger = FakeNode(cluster, 0)
    stranger.address = node.address
    await stranger.start()
    cluster.nodes.append(stranger)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.case(92)
async def test_a_new_client_that_finds_two_clusters_names_them_and_uses_neither(
    cluster: FakeCluster, other: FakeCluster, call: Callable[[AsyncClient], Awaitable[Any]]
) -> None:
    await cluster.nodes[2].stop()
    addresses = sorted(node.address for node in cluster.nodes[:2])
    async with raftstate.connect_async(f"{','.join(addresses)},{other.url}") as store:
        with pytest.raises(WrongClusterError) as caught:
            await call(store)
    assert f"{addresses[0]}, {addresses[1]}: cluster {OURS}" in caught.value.message
    assert f"{other.url}: cluster {OTHER}" in caught.value.message
    assert "?cluster=ID" in caught.value.message
    assert untouched(cluster)
    assert untouched(other)


@pytest.mark.parametrize("by_url", [True, False])
async def test_a_client_that_was_given_a_cluster_ignores_the_other_one(
    cluster: FakeCluster, other: FakeCluster, by_url: bool
) -> None:
    url = f"{other.url},{cluster.url}"
    store = (
        raftstate.connect_async(f"{url}?cluster={OURS}")
        if by_url
        else raftstate.connect_async(url, cluster=OURS)
    )
    async with store:
        await store.put("k", b"1")
        for _ in range(8):
            assert await store.get("k", consistency="local") is not None
        errors = {node.endpoint: node.error for node in await store.status()}
    assert errors[other.url] == f"belongs to cluster {OTHER}, not to {OURS}"
    assert set(errors.values()) == {"", errors[other.url]}
    assert not other.sessions
    assert not other.batches


# The fake nodes serve no watches.
@pytest.mark.parametrize("call", [call for call in CALLS if call is not watch])
async def test_a_client_whose_given_cluster_is_not_at_the_url_gets_an_error_at_once(
    other: FakeCluster, call: Callable[[AsyncClient], Awaitable[Any]]
) -> None:
    async with raftstate.connect_async(other.url, cluster=OURS) as store:
        with pytest.raises(WrongClusterError, match=f"{other.url}: cluster {OTHER}"):
            await call(store)
    assert not other.batches
    assert not other.sessions
    assert not other.member_requests


async def test_one_node_that_names_the_others_is_enough(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "CONFIRM_S", 1e9)
    for node in cluster.nodes[1:]:
        await node.stop()
    async with raftstate.connect_async(cluster.url) as store:
        await store.put("k", b"1")
    assert cluster.executed == [(b"k", b"1")]


@pytest.mark.gate
async def test_a_cluster_of_one_is_used_only_after_the_other_addresses_had_time_to_answer(
    cluster: FakeCluster, other: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in cluster.nodes:
        await node.stop()
    url = f"{cluster.nodes[0].address},{cluster.nodes[1].address},{other.url}"
    reason = "the only node that answers, and may be a new cluster"
    with monkeypatch.context() as patient:
        patient.setattr(discovery, "CONFIRM_S", 1e9)
        async with raftstate.connect_async(url, timeout=0.3) as store:
            for call in (lambda: store.put("k", b"1"), lambda: store.get("k", consistency="local")):
                # A timeout in the middle of a round of questions doesn't name the reason.
                for _ in range(10):
                    with pytest.raises(NoLeaderError) as refused:
                        await call()
                    if reason in str(refused.value):
                        break
                assert reason in str(refused.value)
            assert untouched(other)
            await cluster.nodes[0].start()
            with pytest.raises(WrongClusterError):
                await store.put("k", b"1", timeout=5)
    monkeypatch.setattr(discovery, "CONFIRM_S", 1.0)  # it must be longer than the backoff between rounds
    await cluster.nodes[0].stop()
    async with raftstate.connect_async(url) as store:
        assert await store.get("k") is None
    assert other.reads == [0]


async def test_a_cluster_of_one_is_used_in_the_end_if_the_other_addresses_stay_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)
    lone = discovery.Discovery(("a:1", "b:1", "c:1"))
    believed = []
    for answered_after_s in (0.5, 1.0, 2.1):  # each round waits longer for the silent ones

        async def ask(address: str, takes_s: float = answered_after_s) -> cluster_pb2.StatusResponse | None:
            nonlocal now
            if address == "a:1":
                return cluster_pb2.StatusResponse(members=[cluster_pb2.Member(id=1)])
            now += takes_s / 2
            return None

        believed.append((await lone.ask(ask, {}))[1])
    assert believed == [False, False, True]


@pytest.mark.parametrize("alive", [1, 2])
async def test_a_cluster_of_several_nodes_is_used_even_at_addresses_that_it_does_not_know(
    monkeypatch: pytest.MonkeyPatch, alive: int
) -> None:
    """This happens when ports are forwarded, or when the cluster has moved away from most addresses of the
    URL."""
    monkeypatch.setattr(discovery, "CONFIRM_S", 1e9)
    async with FakeCluster(told_address="127.0.0.1:1") as cluster:
        for node in cluster.nodes[alive:]:
            await node.stop()
        async with raftstate.connect_async(cluster.url) as store:
            await store.put("k", b"1")
        assert cluster.executed == [(b"k", b"1")]


@pytest.mark.gate
@pytest.mark.parametrize("cluster_id", [0xC1, 0xC2], ids=["same id, another birth", "another id"])
async def test_a_client_stays_with_the_cluster_that_it_has_met(
    cluster: FakeCluster, store: AsyncClient, cluster_id: int
) -> None:
    cluster.birth = 7
    async with FakeCluster(size=0, cluster_id=cluster_id, birth=8, term=9) as other:
        await store.put("k", b"1")
        await replace(cluster.nodes[0], other)
        cluster.move_leader(1)
        await store.put("k", b"2")
        for _ in range(3):
            found = await store.get("k", consistency="local")
            assert found is not None
            assert found.value == b"2"
        assert len(cluster.sessions) == 1
        for node in cluster.nodes[1:]:
            await replace(node, other)
        for call in CALLS:
            with pytest.raises(WrongClusterError, match=f"no node of this client's cluster, {OURS}, answers"):
                await call(store)
        await other.nodes[2].stop()
        await cluster.nodes[2].start()
        cluster.move_leader(2)
        await store.put("k", b"3")
        assert cluster.executed[-1] == (b"k", b"3")
        assert (other.batches, other.sessions, other.member_requests) == ([], [], [])


@pytest.mark.case(93)
async def test_a_new_client_does_not_use_a_node_that_has_begun_alone_under_the_cluster_s_id(
    cluster: FakeCluster,
) -> None:
    cluster.birth = 7
    async with FakeCluster(size=0, birth=8, term=9) as other:
        await replace(cluster.nodes[0], other)
        cluster.move_leader(1)
        async with raftstate.connect_async(cluster.url) as store:
            await store.put("k", b"1")
            assert await store.get("k", consistency="local") is not None
        assert untouched(other)
        await cluster.nodes[1].stop()
        alone = f"{cluster.nodes[0].address},{cluster.nodes[2].address}"
        cluster.present = {2}  # which does not know the other address
        async with raftstate.connect_async(alone) as store:
            with pytest.raises(WrongClusterError, match="have the same cluster id, and belong to 2"):
                await store.put("k", b"2")
        assert untouched(other)


@pytest.mark.case(93)
@pytest.mark.parametrize("is_met", [False, True])
async def test_a_client_of_an_older_cluster_does_not_take_the_birth_of_a_node_that_has_begun_alone(
    cluster: FakeCluster, is_met: bool
) -> None:
    other = FakeCluster(size=0, birth=8, first_entries=1)
    async with other, raftstate.connect_async(cluster.url) as store:
        if is_met:
            await store.put("k", b"1")
        await replace(cluster.nodes[0], other)
        cluster.move_leader(1)
        for _ in range(3):
            await store.put("k", b"2")
            await store.get("k", consistency="local")
            await store.status()
        cluster.birth = 7  # it is upgraded
        await store.put("k", b"3")
        assert cluster.executed[-1] == (b"k", b"3")
        assert untouched(other)


async def test_an_address_from_a_node_that_leads_to_another_cluster_does_not_count_against_the_url(
    other: FakeCluster,
) -> None:
    async with FakeCluster(size=1, told_address=other.url) as cluster:
        [node] = cluster.nodes
        async with raftstate.connect_async(cluster.url, timeout=0.3) as store:
            await store.put("k", b"1")
            await store.members()
            await node.stop()
            with pytest.raises(NoLeaderError, match=f"Connection refused.*belongs to cluster {OTHER}"):
                await store.get("k")
            with pytest.raises(NoLeaderError):
                await store.get("k", consistency="local")
            with pytest.raises((NoLeaderError, IndefiniteError)):
                await store.put("k", b"2")
            await node.start()
            await store.put("k", b"3", timeout=5)
            assert [status.endpoint for status in await store.status()] == [cluster.url]
        assert cluster.executed == [(b"k", b"1"), (b"k", b"3")]
    assert untouched(other)


@pytest.mark.parametrize("call", [CALLS[0], CALLS[1], lease])
async def test_a_known_leader_that_has_lost_its_disk_and_started_again_is_not_used(
    call: Callable[[AsyncClient], Awaitable[Any]],
) -> None:
    async with FakeCluster(size=1) as cluster, raftstate.connect_async(cluster.url, timeout=0.3) as store:
        for _ in range(3):
            await store.put("k", b"0")
        cluster.rig = Rig()  # the same address, the same cluster id, the same term
        with pytest.raises((NoLeaderError, DeadlineError)):
            await call(store)
        assert cluster.executed == []
