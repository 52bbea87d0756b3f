"""`get_many` on every engine: its order, its one revision, and its requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import raftstate
from raftstate.client import many
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.many_reads import ReadMany, read_each
from raftstate.models.base.store import range_many
from raftstate.pb.v1 import kv_pb2
from tests.models.engines import Engines, engines  # noqa: F401 - a fixture
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied


@pytest.fixture(
    params=[
        "embedded",
        "sqlite",
        pytest.param("process", marks=[pytest.mark.processes, pytest.mark.gate]),
        pytest.param("etcd", marks=[pytest.mark.processes, pytest.mark.gate, needs_etcd]),
        pytest.param("postgres", marks=ON_POSTGRES),
    ]
)
async def client(
    request: pytest.FixtureRequest,
    engines: Engines,  # noqa: F811
) -> AsyncIterator[raftstate.AsyncClient]:
    if request.param == "postgres":
        url = request.getfixturevalue("postgres").new_url()
    else:
        url = await asyncio.to_thread(lambda: emptied(engines.url(request.param)))
    async with raftstate.connect_async(url) as opened:
        yield opened


def _values(pairs: list[raftstate.KeyValue | None]) -> list[bytes | None]:
    return [pair and pair.value for pair in pairs]


def _after_each_request(client: raftstate.AsyncClient, then: Callable[[], Awaitable[object]]) -> None:
    read = client._read

    async def read_then(method: Any, request: Any, *others: Any) -> Any:
        reply = await read(method, request, *others)
        if isinstance(request, ReadMany):
            await then()
        return reply

    client._read = read_then


async def test_pairs_come_in_the_order_of_the_keys(client: raftstate.AsyncClient) -> None:
    first = await client.put("b", b"1")
    await client.put_many([("a", b"2"), ("b", b"3")])
    b, a = await client.get("b"), await client.get("a")
    assert await client.get_many(iter(["b", "none", b"a", "b"])) == [b, None, a, b]
    assert _values(await client.get_many(["a", "b"], revision=first.revision)) == [None, b"1"]
    assert await client.get_many([]) == []
    with pytest.raises(raftstate.OutOfRangeError):
        await client.get_many(["a", "b"], revision=first.revision + 1_000)


async def test_models_read_many_ranges_with_one_request(client: raftstate.AsyncClient) -> None:
    await client.put_many((key, b"x") for key in ("a1", "a2", "c1"))
    spans = [(b"c", b"d"), (b"b", b"c"), (b"a", b"b")]
    expected = [await client.range(*span, limit=1, skip_count=True) for span in spans]
    requests = []
    _after_each_request(client, lambda: asyncio.sleep(0, requests.append(1)))
    pages = await range_many(client, spans, limit=1)
    assert [(page.kvs, page.more) for page in pages] == [(page.kvs, page.more) for page in expected]
    assert len(requests) == 1


async def test_many_keys_take_few_requests_and_write_nothing(client: raftstate.AsyncClient) -> None:
    keys = [b"%d" % number for number in range(600)]
    await client.put_many((key, key) for key in keys[::50])
    requests = []
    _after_each_request(client, lambda: asyncio.sleep(0, requests.append(1)))
    client._execute = None
    assert _values(await client.get_many(keys)) == [key if int(key) % 50 == 0 else None for key in keys]
    assert len(requests) == (5 if client.endpoints[0].startswith("etcd") else 2)


@pytest.mark.gate
async def test_values_may_be_larger_than_any_reply(client: raftstate.AsyncClient) -> None:
    pairs = {b"%d" % number: bytes([number]) * 1_000_000 for number in range(20)}
    await client.put_many(pairs.items())
    assert _values(await client.get_many(pairs)) == [*pairs.values()]


async def test_writes_between_two_requests_are_not_seen(
    client: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(many, "READS_AT_ONCE", 1)
    await client.put_many((key, b"old") for key in ("first", "same", "changed", "deleted"))
    change = raftstate.Put("changed", b"new"), raftstate.Delete("deleted"), raftstate.Put("added", b"new")
    _after_each_request(client, client.txn().then(*change).commit)
    pairs = await client.get_many(["first", "same", "changed", "deleted", "added"])
    assert _values(pairs) == [b"old", b"old", b"old", b"old", None]


async def test_it_starts_over_if_its_revision_is_compacted(
    async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(many, "READS_AT_ONCE", 1)

    async def change_once() -> None:
        if await async_store.get("a") is None:
            done = await async_store.txn().then(raftstate.Put("a", b"1"), raftstate.Put("b", b"1")).commit()
            await async_store.compact(done.revision)

    await async_store.put("other", b"")
    _after_each_request(async_store, change_once)
    assert _values(await async_store.get_many(["a", "b"])) == [b"1", b"1"]


async def test_a_timeout_is_for_all_requests(
    async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(many, "READS_AT_ONCE", 1)
    await async_store.get("a")
    _after_each_request(async_store, lambda: asyncio.sleep(0.1))
    with pytest.raises(raftstate.DeadlineError):
        await async_store.get_many(["a", "b"], timeout=0.1)


@pytest.mark.parametrize("status", [StatusCode.DEADLINE_EXCEEDED, StatusCode.PERMISSION_DENIED])
async def test_only_a_lack_of_time_gives_a_part_of_the_answer(status: StatusCode) -> None:
    async def get(request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
        if request.key == b"b":
            raise RpcFailure("node", status, "", None)
        return kv_pb2.GetResponse()

    is_late = status is StatusCode.DEADLINE_EXCEEDED
    a, b = kv_pb2.GetRequest(key=b"a"), kv_pb2.GetRequest(key=b"b")
    with pytest.raises(RpcFailure):
        await read_each(get, ReadMany([b] if is_late else [b, a]))
    if is_late:
        assert [*(await read_each(get, ReadMany([b, a]))).by_position] == [1]


@pytest.mark.parametrize("keys", ["ab", b"ab", None, ["a", ""], ["a", 1]])
def test_wrong_keys_are_refused(store: raftstate.Client, keys: Any) -> None:
    with pytest.raises(raftstate.InvalidArgumentError):
        store.get_many(keys)


async def test_together_sees_its_own_writes_and_guards_what_it_has_read(store: raftstate.AsyncClient) -> None:
    await store.put_many([("a", b"1"), ("b", b"1")])
    seen = []

    async def work(one: raftstate.AsyncTogether) -> None:
        await one.put("c", b"mine")
        await one.delete("a")
        seen.append(_values(await one.get_many(["a", "b", "c", "d"])))
        if len(seen) == 1:
            await store.put("d", b"other")

    await store.together(work)
    assert seen == [[None, b"1", b"mine", None], [None, b"1", b"mine", b"other"]]
