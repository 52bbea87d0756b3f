"""When a registration watches its key, and when it reads it."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from raftstate.client.connection.connections import REGISTRATIONS_WATCHED_MAX
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.coordination import registration
from raftstate.client.watch.watch import AsyncWatch
from raftstate.errors import LeaseNotFoundError
from raftstate.pb.v1 import common_pb2
from tests.client.fake_watch import refused
from tests.engines.test_discovery import update_without_answer
from tests.support.waiting import until_async

POLL_S = 0.005


def set_checksum(monkeypatch, checksum):
    fixed = property(lambda _: checksum, lambda *_: None)
    monkeypatch.setattr(LeaderTracker, "members_checksum", fixed, raising=False)


@pytest.fixture(autouse=True)
def reads(store, monkeypatch):
    """The keys that registrations have read."""
    keys, read, begin = [], store.range, AsyncWatch.begin
    monkeypatch.setattr(registration, "POLL_S_MAX", POLL_S)
    monkeypatch.setattr(AsyncWatch, "begin", lambda watch, _: begin(watch))  # a slow machine needs longer
    monkeypatch.setattr(
        store, "range", lambda key, *end, **named: keys.append(key) or read(key, *end, **named)
    )
    set_checksum(monkeypatch, 1)
    return keys


async def some_polls():
    for _ in range(10):
        await asyncio.sleep(POLL_S)


async def test_an_idle_registration_reads_nothing(cluster, store, reads):
    async with store.register("s", b"", ttl=600):
        assert cluster.watches[0].serving is None
        await until_async(lambda: cluster.watched_keys(0))
        await some_polls()
        assert (reads, len(cluster.watches[0].serving.stream.creates())) == ([], 1)
        await store.delete("s")
        await until_async(lambda: len(reads) == 2 and cluster.watched_keys(0))
        await some_polls()
        assert (cluster.keys(), len(reads)) == ([b"s"], 2)
    await until_async(lambda: not cluster.watched_keys(0))


async def test_a_registration_takes_no_watch_of_an_old_node(cluster, store, reads, monkeypatch):
    set_checksum(monkeypatch, 0)
    async with store.register("s", b"", ttl=600):
        await until_async(lambda: len(reads) > 3)
        assert cluster.watches[0].serving is None


async def test_many_registrations_share_a_few_watches_and_all_come_back(cluster, store):
    async with AsyncExitStack() as stack:
        for number in range(12):
            await stack.enter_async_context(store.register(f"s/{number}", b"", ttl=600))
        await until_async(lambda: len(cluster.watched_keys(0)) >= REGISTRATIONS_WATCHED_MAX)
        await some_polls()
        assert len(cluster.watched_keys(0)) == REGISTRATIONS_WATCHED_MAX
        await store.delete("s/", prefix=True)
        await until_async(lambda: len(cluster.keys()) == 12)


async def test_a_registration_whose_watch_is_refused_polls_and_does_not_insist(cluster, store, reads):
    async with store.register("s", b"", ttl=600):
        node = cluster.watches[0].nodes[0]
        node.refusals.append(refused(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED))
        await store.delete("s")
        await until_async(lambda: cluster.keys() and len(reads) > 5)
        assert len(node.stream.creates()) == 1


@pytest.mark.parametrize("sign", ["the lease ends", "the stream breaks", "a compaction"])
async def test_a_key_comes_back_although_its_watch_gets_no_event(cluster, store, sign):
    async with store.register("s", b"", ttl=600) as registered:
        await until_async(lambda: cluster.watched_keys(0))
        await some_polls()
        nodes, lease = cluster.watches[0], registered._lease
        for node in nodes.nodes:
            node.lagging = True
        await store.lease(id=lease.id).revoke()
        stream = nodes.serving.stream
        if sign == "the lease ends":
            with pytest.raises(LeaseNotFoundError):
                await lease.renew()
        elif sign == "the stream breaks":
            stream.break_off()
        else:
            stream.refuse(*stream.watches, refused(common_pb2.ERROR_CODE_OUT_OF_RANGE))
        await until_async(cluster.keys)


async def test_a_watching_registration_repeats_an_update_that_got_lost(cluster, store, monkeypatch):
    async with store.register("s", b"old", ttl=600) as registered:
        await until_async(lambda: cluster.watched_keys(0))
        await update_without_answer(monkeypatch, registered, b"new")
        await until_async(lambda: cluster.history[-1].kv.value == b"new")
