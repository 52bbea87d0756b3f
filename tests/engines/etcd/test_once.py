"""Each write to an etcd happens once and has a known outcome, whatever gets lost on the way."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

import raftstate
from raftstate import Delete, Get, Put, Range, where
from tests.engines.etcd.conftest import Network
from tests.support.etcd_server import EtcdServer, needs_etcd

pytestmark = [needs_etcd, pytest.mark.processes]


async def test_a_write_whose_answer_was_lost_gets_the_same_answer(
    store: raftstate.AsyncClient, network: Network
) -> None:
    async def program(name: str) -> str:
        """Write in all ways. Return the answers, with each revision as its place among them."""
        await store.put(name, b"0")
        told: list[object] = []

        async def note(call: object) -> None:
            network.lose_answers = 2 if name == "lossy" else 0
            told.append(await call)  # type: ignore[misc]

        await note(store.put(name, b"1"))
        await note(store.put(name, b"2", prev_kv=True))
        txn = store.txn().when(where(name).value == b"2")
        txn.then(Get(name), Put(name, b"3", prev_kv=True), Range(prefix=name), Delete("none"), Get("none"))
        txn.otherwise(Get(name))
        await note(txn.commit())
        await note(txn.commit())
        await note(store.delete(name, prefix=True, prev_kv=True))
        await note(store.delete(name))
        await note(store.txn().then(Get(name)).commit())
        text = repr(told).replace(name, "key")
        revisions = sorted({int(number) for number in re.findall(r"revision=(\d+)", text)})
        return re.sub(r"revision=(\d+)", lambda found: f"revision #{revisions.index(int(found[1]))}", text)

    assert await program("lossy") == await program("whole")


async def test_a_delayed_copy_of_a_write_changes_nothing(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("a", b"0")
    network.lose_requests = 1
    taken = await store.txn().when(where("b").version == 1).then(Put("a", b"b")).commit()
    network.lose_requests = 1
    await store.put("a", b"1")
    await store.put("b", b"")  # from now on the compare of the first lost transaction holds
    await store.put("a", b"2")
    assert not taken.succeeded
    for late in network.lost:
        await late()
    found = await store.get("a")
    assert found is not None
    assert (found.value, found.version) == (b"2", 3)


async def test_a_put_that_lacked_its_key_stays_refused(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("a", b"0")
    network.lose_requests, network.lose_answers = 1, 1
    with pytest.raises(raftstate.NeededKeyMissingError):
        await store.put("a", b"1", needs="key")
    await store.put("key", b"")
    [late] = network.lost
    await late()
    network.lose_answers = 1
    assert (await store.put("a", b"2", needs="key", prev_kv=True)).prev_kv.value == b"0"


async def test_a_cancelled_write_is_not_done_after_a_later_one(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("a", b"0")
    network.lose_requests = 1_000
    write = asyncio.create_task(store.put("a", b"cancelled"))
    await network.has_lost.wait()
    write.cancel()
    await asyncio.wait([write])
    network.lose_requests = 0
    await store.put("a", b"1")
    for late in network.lost:
        await late()
    found = await store.get("a")
    assert found is not None
    assert found.value == b"1"


async def test_a_lost_read_between_a_transaction_s_own_writes_is_reported_as_unknown(
    store: raftstate.AsyncClient, network: Network
) -> None:
    network.lose_answers = 1
    with pytest.raises(raftstate.IndefiniteError, match="was done, at revision"):
        await store.txn().then(Put("a", b"1"), Range(prefix="a"), Put("ab", b"2")).commit()
    assert [pair.key async for pair in store.scan()] == [b"a", b"ab"]


async def test_writes_continue_after_the_session_has_ended(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("a", b"1")
    session = store._connected().pipeline._session
    assert session is not None
    await store.lease(id=session.index).revoke()
    assert (await store.put("a", b"2", prev_kv=True)).prev_kv is not None
    session = store._connected().pipeline._session
    assert session is not None
    network.lose_answers = 1_000
    write = asyncio.create_task(store.put("a", b"3"))
    await network.has_lost.wait()
    await store.lease(id=session.index).revoke()
    network.lose_answers = 0
    with pytest.raises(raftstate.IndefiniteError):  # the session's record of this write is gone
        await write
    found = await store.get("a")
    assert found is not None
    assert (found.value, found.version) == (b"3", 3)


@pytest.mark.slow
async def test_every_write_is_done_once_with_a_known_outcome_although_the_leader_is_killed(
    tmp_path: Path,
) -> None:
    counts = dict.fromkeys((f"counter {number}" for number in range(10)), 0)
    under_way = asyncio.Event()
    with EtcdServer(tmp_path, members=3) as server:
        async with raftstate.connect_async(server.url, timeout=30) as store:

            async def count(name: str) -> None:
                for number in range(60):
                    txn = store.txn().when(where(name).version == number).then(Put(name, b""))
                    done = await txn.otherwise(Get(name)).commit()
                    assert done.succeeded, done[0]
                    counts[name] += 1
                    if number == 20:
                        under_way.set()

            counting = [asyncio.create_task(count(name)) for name in counts]
            await under_way.wait()
            server.kill(await asyncio.to_thread(server.leader))
            await asyncio.gather(*counting)
            assert {pair.key.decode(): pair.version async for pair in store.scan()} == counts
