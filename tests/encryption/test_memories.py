"""Memories whose rows lack a field, in the move to encryption and in other copies."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.admin.export.lines import Wanted
from raftstate.admin.export.memories import MemoriesLine
from raftstate.encryption import managing, migration
from raftstate.models.codec.codec import encode_row
from raftstate.models.memory.rows import MemoryRows
from raftstate.models.objects.registry import Objects

pytestmark = pytest.mark.gate


async def move(store):
    await managing.init(store.encryption)
    await migration.move(store, lambda _: None)


async def repair(store):
    await Objects(store).repair_lists()


async def export_and_import(store):
    obj, *parts = [line async for line in MemoriesLine.export(store, Wanted(name="ann", owner=None))]
    obj.check(parts, store)
    await obj.write(parts, store, replaces=True)


def add_for_projects(store):
    return [store.memory("ann").add("uses Go", metadata={"project": each}, merge=False) for each in "ab"]


@pytest.mark.parametrize("copy", [move, repair, export_and_import])
def test_separate_memories_stay_apart_although_their_rows_lack_the_flag(plain, store, copy):
    rows = MemoryRows(plain._async, "ann", None)
    added, merged = add_for_projects(plain), plain.memory("ann").add("uses Go")
    for each in added:
        plain.put(rows.key_of(each.id), encode_row(replace(each._record, is_separate=False)))
    client = store if copy is move else plain
    client._run(copy(client._async))
    assert [each.id for each in add_for_projects(client)] == [each.id for each in added]
    assert client.memory("ann").add("uses Go").id == merged.id


def test_memories_in_clear_that_are_erased_to_finish_the_move_are_not_learned_again(plain, store):
    chat = plain.conversation("c", owner="ann")
    chat.append("secret")
    plain.memory("ann").learn_from(chat, lambda _: ["secret"])
    head = plain.get(MemoryRows(plain._async, "ann", None).head_key)
    plain.delete(head.key)  # so that the next memory goes to the hashed place
    store._run(managing.init(store._async.encryption))
    store._run(migration._set_phase(store._async.encryption, "moving"))
    store.memory("ann").add("kept")
    store.put(head.key, head.value)
    with pytest.raises(raftstate.ConflictError, match="erase the memory once"):
        store._run(migration.move(store._async, lambda _: None))

    assert store.memory("ann").erase() == 1
    store._run(migration.move(store._async, lambda _: None))
    assert store.memory("ann").learn_from(store.conversation("c"), lambda _: ["secret"]) == []
    assert [each.text for each in store.memory("ann").recent()] == ["kept"]
    assert not [row.key for row in store.scan() if b"\x07ann\x00" in row.key]
