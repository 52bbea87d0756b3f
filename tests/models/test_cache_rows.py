"""Tests the rows of Django's cache: how many requests a call takes, and that every row goes away."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable

import msgspec
import pytest

from raftstate.models.base import records
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.maintenance.cache_rows import CacheEntry, CacheRows
from tests.models.memory_store import MemoryStore

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def clock_ms(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return steps whose sum is the time. Chance calls for no sweep."""
    steps = [1_800_000_000_000]
    monkeypatch.setattr(records, "now_ms", lambda: sum(steps))
    monkeypatch.setattr(random, "random", lambda: 0.0)
    return steps


@pytest.fixture
def rows() -> CacheRows:
    """Return an empty cache on a store with an etcd's limit."""
    return CacheRows(MemoryStore(operations_max=126))


def entry(key: object, value: bytes = b"v", timeout_ms: int = HOUR_MS) -> CacheEntry:
    return CacheEntry(str(key), records.now_ms() + timeout_ms if timeout_ms else 0, value=value)


def kinds_of_rows(rows: CacheRows) -> list[object]:
    return sorted(unpack(key)[1] for key in rows.store.rows)


async def values(rows: CacheRows, *keys: str) -> list[bytes | None]:
    return [each and each.value for each in await rows.get_many(keys)]


async def requests(rows: CacheRows, call: Awaitable[object]) -> int:
    rows.store.requests_left = 1_000
    await call
    return 1_000 - rows.store.requests_left


async def put_without_a_slot(rows: CacheRows, key: str) -> None:
    """Store an entry in the form that lists the exact deadline."""
    until_ms = records.now_ms() + HOUR_MS
    raw = msgspec.msgpack.encode({"id": key, "until_ms": until_ms, "value": b"old"})
    await rows.store.put(pack(("django cache", "record", key)), raw)
    await rows.store.put(pack(("django cache", "until", until_ms, key)), b"")


async def test_a_set_is_one_write_however_many_callers_want_the_key(rows: CacheRows) -> None:
    assert await requests(rows, rows.set_many([entry("k")])) == 1
    assert await requests(rows, asyncio.gather(*(rows.set_many([entry("k", b"new")]) for _ in range(9)))) == 9
    assert await values(rows, "k", "other") == [b"new", None]


@pytest.mark.parametrize(("count", "expected"), [(10, [1, 1, 2, 4]), (300, [6, 1, 6, 4])])
async def test_many_keys_share_requests(rows: CacheRows, count: int, expected: list[int]) -> None:
    keys = [*map(str, range(count))]
    made = [await requests(rows, rows.set_many([*map(entry, keys)]))]
    made += [await requests(rows, rows.get_many(keys)), await requests(rows, rows.delete_many(keys))]
    assert not rows.store.rows
    await rows.set_many([*map(entry, keys)])
    assert [*made, await requests(rows, rows.clear())] == expected
    assert not rows.store.rows


async def test_a_key_that_is_set_again_and_again_has_few_rows(rows: CacheRows, clock_ms: list[int]) -> None:
    for _ in range(300):
        await rows.set_many([entry("k")])
        clock_ms.append(HOUR_MS // 300)
    assert kinds_of_rows(rows).count("until") <= 21
    clock_ms.append(HOUR_MS + HOUR_MS // 10)
    assert (await rows.clear_expired(), rows.store.rows) == (1, {})


@pytest.mark.parametrize(("timeout_ms", "left"), [(0, ["record"]), (9 * HOUR_MS, ["record", "until"])])
async def test_the_row_of_a_replaced_entry_goes_and_spares_the_new_one(
    rows: CacheRows, clock_ms: list[int], timeout_ms: int, left: list[str]
) -> None:
    await put_without_a_slot(rows, "k")
    await rows.set_many([entry("k")])
    await rows.set_many([entry("k", b"new", timeout_ms)])
    clock_ms.append(2 * HOUR_MS)
    assert (await rows.clear_expired(), kinds_of_rows(rows), await values(rows, "k")) == (0, left, [b"new"])


async def test_an_entry_without_a_slot_is_read_expires_and_goes(rows: CacheRows, clock_ms: list[int]) -> None:
    await put_without_a_slot(rows, "expires")
    await put_without_a_slot(rows, "deleted")
    assert (await rows.delete_many(["deleted", "deleted"]), await values(rows, "expires")) == (1, [b"old"])
    clock_ms.append(HOUR_MS)
    assert (await values(rows, "expires"), await rows.clear_expired(), rows.store.rows) == ([None], 1, {})


async def test_writes_delete_expired_entries_faster_than_they_add(
    rows: CacheRows, clock_ms: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await rows.set_many([*map(entry, range(150))])
    clock_ms.append(2 * HOUR_MS)
    monkeypatch.setattr(random, "random", lambda: 31 / 32)
    await rows.set_many([entry("set")])
    assert kinds_of_rows(rows).count("record") == 51
    await rows.update("added", lambda _: entry("added"))
    assert kinds_of_rows(rows) == ["record", "record", "until", "until"]


@pytest.mark.parametrize("call", ["clear_expired", "clear", "delete_many"])
@pytest.mark.parametrize("turns", range(12))
async def test_an_entry_that_is_set_meanwhile_keeps_its_row(
    rows: CacheRows, clock_ms: list[int], call: str, turns: int
) -> None:
    async def set_later() -> None:
        for _ in range(turns):
            await asyncio.sleep(0)
        await rows.set_many([entry("k", b"new")])

    await rows.set_many([entry("k"), entry("other")])
    clock_ms.append(2 * HOUR_MS)
    arguments = [["k", "other"]] if call == "delete_many" else []
    await asyncio.gather(getattr(rows, call)(*arguments), set_later())
    assert call != "clear_expired" or await values(rows, "k") == [b"new"]
    clock_ms.append(2 * HOUR_MS)
    await rows.clear_expired()
    assert not rows.store.rows
