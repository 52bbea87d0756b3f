"""A new owner's first add clears other owners' memories. That must not fail it, or take long."""

from __future__ import annotations

import pytest

import raftstate
from raftstate.models.base import ttl
from raftstate.models.base.tuples import pack
from raftstate.models.memory import writes
from tests.encryption.conftest import keyring
from tests.models.older import Clock

pytestmark = pytest.mark.gate


@pytest.fixture
async def store(tmp_path, monkeypatch):
    monkeypatch.setattr(ttl, "_cursors", {})
    async with raftstate.connect_async(f"sqlite:///{tmp_path}/store.db", timeout=60, keys=keyring()) as store:
        yield store


async def test_a_key_that_is_no_memory_does_not_fail_the_add(store, caplog):
    await store.put(pack(("memory",)) + b"\x7fjunk", b"")
    assert (await store.memory("ann").add("likes tea", keep=60)).text == "likes tea"
    assert "not the key of a tuple" in caplog.text


async def test_a_first_add_deletes_only_a_part_of_a_backlog(store, monkeypatch):
    clock = Clock(monkeypatch)
    monkeypatch.setattr(writes, "_CLEARED_PER_OTHER", 2)
    owners = [f"owner {number}" for number in range(20)]
    for owner in owners:
        await store.memory(owner).add_many(["likes tea", "likes cake"], keep=60)
    clock.tick(61)
    monkeypatch.setattr(ttl, "_cursors", {})  # as in a new process
    await store.memory("new").add("likes tea", keep=60)
    assert await writes.clear_memories(store, None) == 2 * (len(owners) - ttl._FEW)
