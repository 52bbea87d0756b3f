"""Tests the reading of many rows, page by page."""

from __future__ import annotations

from raftstate.models.base.scan import scan
from tests.models.memory_store import MemoryStore


async def test_all_pages_of_a_scan_at_once_show_the_same_revision() -> None:
    store = MemoryStore(page_max=2)
    for key in (b"a", b"b", b"c", b"d", b"e", b"f"):
        await store.put(key, b"old")
    found = []
    async for row in scan(store, b"a", b"z", at_once=True):
        found.append(row.value)
        await store.put(b"f", b"new")
    assert found == [b"old"] * 6
