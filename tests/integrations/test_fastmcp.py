"""The store for FastMCP: used by FastMCP's sessions, and called directly."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, ClassVar

import pytest

import raftstate

pytest.importorskip("fastmcp", reason="pip install '.[fastmcp]'")

from fastmcp import FastMCP
from fastmcp.client.caching import KeyValueResponseCacheStore
from fastmcp.server.sessions import Session, session_storage_key

from raftstate.errors import NoLeaderError
from raftstate.integrations.fastmcp import RaftKeyValue

SESSION = session_storage_key(None, "s")


def session(store: raftstate.AsyncClient) -> Session:
    """Return the session `s` as a new server sees it."""
    server = FastMCP("test", session_state_store=RaftKeyValue(store))
    return Session(store=server._state_store, principal=None, session_id="s")


async def test_keys_that_two_servers_set_at_the_same_time_are_all_kept(
    async_store: raftstate.AsyncClient,
) -> None:
    servers = [session(async_store), session(async_store)]
    await servers[0]._create()
    await asyncio.gather(*(servers[n % 2].set(f"key {n}", n) for n in range(20)))
    assert [await servers[0].get(f"key {n}") for n in range(20)] == list(range(20))
    assert await servers[0]._exists()


async def change_at_once(one: RaftKeyValue, key: str, to: list[Any]) -> None:
    """Let a task for each value read an entry. Then let the tasks write their values, one after the other.

    None: that task deletes the entry.
    """
    turns = [asyncio.Event() for _ in to]

    async def change(number: int) -> None:
        await one.get(key)
        await turns[number].wait()
        if to[number] is None:
            await one.delete(key)
        else:
            await one.put(key, to[number])
        if number + 1 < len(to):
            turns[number + 1].set()

    changes = asyncio.gather(*map(change, range(len(to))))
    turns[0].set()
    await changes


def state(**keys: object) -> dict[str, Any]:
    """Return a session as FastMCP stores it."""
    return {"value": {"_created": 1, "state": keys}}


async def test_concurrent_changes_of_a_session_are_merged_by_key(
    async_store: raftstate.AsyncClient,
) -> None:
    one = RaftKeyValue(async_store)
    await one.put(SESSION, state(a=1, b=1, c={"x": 0, "y": 0}))
    await change_at_once(
        one,
        SESSION,
        [
            state(b=1, c={"x": 1, "y": 0}),
            state(a=1, b=True, c={"x": 0, "y": 1}, d=1),
        ],
    )
    assert repr(await one.get(SESSION)) == repr(state(b=True, c={"x": 0, "y": 1}, d=1))


async def test_a_late_write_does_not_bring_a_deleted_session_back(async_store: raftstate.AsyncClient) -> None:
    one = RaftKeyValue(async_store)
    await one.put(SESSION, state(a=1))
    await change_at_once(one, SESSION, [None, state(a=1, b=1)])
    assert await one.get(SESSION) is None


async def test_a_repeated_put_keeps_the_keys_of_another_server(
    async_store: raftstate.AsyncClient,
) -> None:
    class Failing:
        """A client whose first transaction fails."""

        errors: ClassVar = [NoLeaderError("no leader was found in time")]

        def __getattr__(self, name: str) -> Any:
            return getattr(async_store, name)

        def txn(self) -> Any:
            if self.errors:
                raise self.errors.pop()
            return async_store.txn()

    one = RaftKeyValue(Failing())  # type: ignore[arg-type]
    await one.get(SESSION)
    with pytest.raises(NoLeaderError):
        await one.put(SESSION, state(ours=1))
    await RaftKeyValue(async_store).put(SESSION, state(theirs=1))
    await one.put(SESSION, state(ours=1))
    assert await one.get(SESSION) == state(ours=1, theirs=1)


async def test_an_entry_that_only_looks_like_a_session_is_not_merged(
    async_store: raftstate.AsyncClient,
) -> None:
    one = RaftKeyValue(async_store)
    await one.put("s", state(a=1))
    await change_at_once(one, "s", [None, state(b=1), state(c=1)])
    assert await one.get("s") == state(c=1)


async def test_a_task_can_store_a_session_again_after_deleting_it(
    async_store: raftstate.AsyncClient,
) -> None:
    one = RaftKeyValue(async_store)
    await one.put(SESSION, state(a=1))
    await one.get(SESSION)
    await one.delete(SESSION)
    await one.put(SESSION, state(b=1))
    assert await one.get(SESSION) == state(b=1)


async def test_concurrent_writes_of_a_token_are_not_merged(
    async_store: raftstate.AsyncClient,
) -> None:
    one = RaftKeyValue(async_store)
    await one.put("s", {"access": "0", "refresh": "0"})
    await change_at_once(one, "s", [{"access": "1", "refresh": "1"}, {"access": "2", "refresh": "0"}])
    assert await one.get("s") == {"access": "2", "refresh": "0"}


async def test_a_put_without_a_previous_read_replaces_the_entry(async_store: raftstate.AsyncClient) -> None:
    key_value = RaftKeyValue(async_store)
    await key_value.put(SESSION, state(a=1, b=1))
    await key_value.get(SESSION)
    await key_value.put(SESSION, state(c=1))
    await key_value.put(SESSION, state(a=1))
    assert await key_value.get(SESSION) == state(a=1)


async def test_expired_entries_are_not_returned_and_cull_deletes_them(
    async_store: raftstate.AsyncClient,
) -> None:
    key_value = RaftKeyValue(async_store)
    await key_value.put("long", {"a": 1}, ttl=1_000)
    await key_value.put("short", {"a": 1}, ttl=0.001)
    while await key_value.get("short") is not None:  # noqa: ASYNC110 - the library has its own clock
        await asyncio.sleep(0)
    assert (await async_store.range(prefix="")).count == 2
    assert not await key_value.delete("short")
    await key_value.put("short", {"a": 1}, ttl=0.001)
    while await key_value.get("short") is not None:  # noqa: ASYNC110 - the library has its own clock
        await asyncio.sleep(0)
    await key_value.cull()
    assert (await async_store.range(prefix="")).count == 1
    assert await key_value.get("long") == {"a": 1}


@pytest.mark.parametrize("damaged", [b"\xff", b"[]", b'{"value": {}, "expires_at": 1}'])
async def test_a_new_entry_with_a_ttl_deletes_expired_ones(
    async_store: raftstate.AsyncClient, damaged: bytes
) -> None:
    key_value = RaftKeyValue(async_store)
    await key_value.put("short", {"a": 1}, ttl=0.001)
    while await key_value.get("short") is not None:  # noqa: ASYNC110 - the library has its own clock
        await asyncio.sleep(0)
    await async_store.put(b"\x07key-value\x00\x07damaged\x00", damaged)
    await key_value.put("long", {"a": 1}, ttl=1_000)
    assert [row.value == damaged async for row in async_store.scan()] == [True, False]


async def test_delete_returns_whether_the_entry_existed(async_store: raftstate.AsyncClient) -> None:
    key_value = RaftKeyValue(async_store)
    await key_value.put("k", {"a": 1}, collection="c")
    assert [await key_value.delete("k", collection=each) for each in ("d", "c", "c")] == [False, True, False]


async def test_clearing_a_response_cache_deletes_its_collection(
    async_store: raftstate.AsyncClient,
) -> None:
    key_value = RaftKeyValue(async_store)
    cache = KeyValueResponseCacheStore(key_value, collection="c")
    for collection in ("c", "cc"):
        await key_value.put("k", {"a": 1}, collection=collection)
    await cache.clear()
    assert [await key_value.get("k", collection=each) for each in ("c", "cc")] == [None, {"a": 1}]
    assert not await key_value.destroy_collection("c")


async def test_a_session_waits_for_silent_nodes(
    async_store: raftstate.AsyncClient, silence: Callable[[], None]
) -> None:
    ours = session(async_store)
    silence()
    await ours._create()
    await ours.set("language", "en")
    assert await session(async_store).get("language") == "en"
