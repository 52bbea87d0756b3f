"""Each write to an etcd happens once and has a known outcome, whatever gets lost on the way."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import Delete, Get, Put, Range, where
from raftstate.client.connection.engine import ETCD
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.engines.etcd.calls import TXN
from raftstate.engines.etcd.members import Members
from tests.engines.etcd.conftest import Network
from tests.engines.etcd.shared import ROOT, shared_etcd
from tests.support.etcd_server import needs_etcd
from tests.support.waiting import until_async

pytestmark = [needs_etcd, pytest.mark.processes]


async def test_a_write_whose_answer_was_lost_gets_the_same_answer(
    store: raftstate.AsyncClient, network: Network
) -> None:
    async def program(name: str) -> str:
        """Write in all ways. Return the answers, with each revision as its place among them."""
        await store.put(name, b"0")
        told: list[object] = []

        async def note(call: object) -> None:
            network.lose_answers = 2 if name == "app/lossy" else 0
            told.append(await call)  # type: ignore[misc]

        await note(store.put(name, b"1"))
        await note(store.put(name, b"2", prev_kv=True))
        txn = store.txn().when(where(name).value == b"2")
        txn.then(
            Get(name), Put(name, b"3", prev_kv=True), Range(prefix=name), Delete("app/none"), Get("app/none")
        )
        txn.otherwise(Get(name))
        await note(txn.commit())
        await note(txn.commit())
        await note(store.delete(name, prefix=True, prev_kv=True))
        await note(store.delete(name))
        await note(store.txn().then(Get(name)).commit())
        text = repr(told).replace(name, "key")
        revisions = sorted({int(number) for number in re.findall(r"revision=(\d+)", text)})
        return re.sub(r"revision=(\d+)", lambda found: f"revision #{revisions.index(int(found[1]))}", text)

    assert await program("app/lossy") == await program("app/whole")


async def test_a_delayed_copy_of_a_write_changes_nothing(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("app/a", b"0")
    network.lose_requests = 1
    taken = await store.txn().when(where("app/b").version == 1).then(Put("app/a", b"b")).commit()
    network.lose_requests = 1
    await store.put("app/a", b"1")
    await store.put("app/b", b"")  # from now on the compare of the first lost transaction holds
    await store.put("app/a", b"2")
    assert not taken.succeeded
    for late in network.lost:
        await late()
    found = await store.get("app/a")
    assert found is not None
    assert (found.value, found.version) == (b"2", 3)


async def test_a_put_that_lacked_its_key_stays_refused(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("app/a", b"0")
    network.lose_requests, network.lose_answers = 1, 1
    with pytest.raises(raftstate.NeededKeyMissingError):
        await store.put("app/a", b"1", needs="app/key")
    await store.put("app/key", b"")
    [late] = network.lost
    await late()
    network.lose_answers = 1
    assert (await store.put("app/a", b"2", needs="app/key", prev_kv=True)).prev_kv.value == b"0"


async def test_a_cancelled_write_is_not_done_after_a_later_one(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("app/a", b"0")
    network.lose_requests = 1_000
    write = asyncio.create_task(store.put("app/a", b"cancelled"))
    await network.has_lost.wait()
    write.cancel()
    await asyncio.wait([write])
    network.lose_requests = 0
    await store.put("app/a", b"1")
    for late in network.lost:
        await late()
    found = await store.get("app/a")
    assert found is not None
    assert found.value == b"1"


async def test_a_lost_read_between_a_transaction_s_own_writes_is_reported_as_unknown(
    store: raftstate.AsyncClient, network: Network
) -> None:
    network.lose_answers = 1
    with pytest.raises(raftstate.IndefiniteError, match="was done, at revision"):
        await store.txn().then(Put("app/a", b"1"), Range(prefix="app/a"), Put("app/ab", b"2")).commit()
    assert [pair.key async for pair in store.scan(prefix="app/")] == [b"app/a", b"app/ab"]


async def test_writes_continue_after_the_session_has_ended(
    store: raftstate.AsyncClient, network: Network
) -> None:
    await store.put("app/a", b"1")
    session = store._connected().pipeline._session
    assert session is not None
    await store.lease(id=session.index).revoke()
    assert (await store.put("app/a", b"2", prev_kv=True)).prev_kv is not None
    session = store._connected().pipeline._session
    assert session is not None
    network.lose_answers = 1_000
    write = asyncio.create_task(store.put("app/a", b"3"))
    await network.has_lost.wait()
    await store.lease(id=session.index).revoke()
    network.lose_answers = 0
    with pytest.raises(raftstate.IndefiniteError):  # the session's record of this write is gone
        await write
    found = await store.get("app/a")
    assert found is not None
    assert (found.value, found.version) == (b"3", 3)


@pytest.mark.slow
async def test_every_write_is_done_once_with_a_known_outcome_although_the_leader_is_killed(
    tmp_path: Path,
) -> None:
    counts = dict.fromkeys((f"app/counter {number}" for number in range(10)), 0)
    under_way = asyncio.Event()
    with shared_etcd(tmp_path, members=3) as server:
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
            server.kill(await asyncio.to_thread(server.leader, ROOT))
            await asyncio.gather(*counting)
            assert {pair.key.decode(): pair.version async for pair in store.scan(prefix="app/")} == counts


async def test_a_write_keeps_its_mark_while_many_later_ones_pass(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first write gets no answer for as long as later ones are sent. None may take its mark."""
    unary, passed, window = Members.unary, [], ETCD.session_window

    async def lose_first(members: Members, address: str, method: Any, request: Any, timeout_s: float) -> Any:
        reply = await unary(members, address, method, request, timeout_s)
        if method is TXN and b"app/first" not in request.SerializeToString():
            passed.append(request)
        elif method is TXN and not reply.succeeded:
            await until_async(lambda: len(passed) >= window - 1)
            await store.get("app/first")  # time for a write beyond the window
            raise RpcFailure(address, StatusCode.UNAVAILABLE, "the connection broke", None)
        return reply

    monkeypatch.setattr(Members, "unary", lose_first)
    first = asyncio.ensure_future(store.put("app/first", b""))
    later = asyncio.gather(*(store.put(f"app/{number}", b"") for number in range(2 * window)))
    revision = (await first).revision
    await later
    found = await store.get("app/first")
    assert (found.version, found.mod_revision) == (1, revision)
    assert {pair.version async for pair in store.scan(prefix="app/")} == {1}
    marks = await store.lease(id=store._connected().pipeline._session.index).time_to_live(keys=True)
    assert len(marks.keys) <= 129  # etcd checks all of them for each put
