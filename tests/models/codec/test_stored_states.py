"""What a workflow stores: its size, and what happens if some of it is damaged, deleted or old."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
)
from raftstate.models import AsyncWorkflow
from raftstate.models.base import delta
from raftstate.models.codec import codec
from raftstate.models.workflow import checkpoints
from tests.models.memory_store import MemoryStore
from tests.models.workflow.workflows import NOON, conversation, restored, writer


def own_rows(store: MemoryStore) -> dict[bytes, Any]:
    """Return the workflow's rows, without those of the index."""
    return {key: row for key, row in store.rows.items() if key.startswith(b"\x07workflow\x00")}


@pytest.mark.gate
async def test_a_restore_reads_few_rows_even_from_a_long_chain() -> None:
    store = MemoryStore()
    workflow = writer(store)
    state = {"weights": random.Random(1).randbytes(10_000)}
    made = [await workflow.checkpoint({**state, "step": step}) for step in range(400)]
    assert [checkpoint.kind for checkpoint in made].count("base") == 1
    reads = set()
    for step in range(0, 400, 7):
        store.gets = 0
        assert await restored(writer(store, 2), made[step].id) == ({**state, "step": step}, made[step])
        reads.add(store.gets)
    assert 20 < max(reads) <= 1 + 15 + 15 + 1


@pytest.mark.gate
async def test_a_restore_reads_at_most_about_three_times_the_size_of_the_state() -> None:
    store = MemoryStore()
    workflow = writer(store)
    dice = random.Random(1)
    blocks = [dice.randbytes(1_000) for _ in range(20)]
    made = []
    for _ in range(100):
        blocks[dice.randrange(20)] = dice.randbytes(1_000)
        made.append(await workflow.checkpoint(blocks))
    assert [checkpoint.kind for checkpoint in made].count("base") > 1
    for checkpoint in made:
        store.got_bytes = 0
        await writer(store, 2).restore(checkpoint.id)
        assert store.got_bytes < 3.3 * 20_000


async def test_states_that_differ_are_saved_whole_also_if_the_first_one_was_tiny() -> None:
    workflow = writer(MemoryStore())
    await workflow.checkpoint({})
    dice = random.Random(1)
    made = [await workflow.checkpoint(dice.randbytes(3_000).hex()) for _ in range(5)]
    assert [checkpoint.kind for checkpoint in made] == ["base"] * 5


async def test_a_new_worker_measures_how_well_its_states_are_compressed() -> None:
    store = MemoryStore()
    dice = random.Random(1)
    await writer(store).checkpoint(dice.randbytes(3_000))
    made = await writer(store, 2).checkpoint(bytes(dice.choices(b"ab", k=3_000)))
    assert (made.kind, made.stored_bytes < 1_000) == ("base", True)


@pytest.mark.parametrize("kept", [0, 3])
async def test_a_checkpoint_whose_base_was_deleted_is_saved_whole(kept: int) -> None:
    store = MemoryStore()
    workflow = writer(store)
    for turns in range(30, 36):
        await workflow.checkpoint(conversation(turns))
    for key in sorted(own_rows(store))[kept:]:  # newest first
        del store.rows[key]
    last = await workflow.checkpoint(conversation(36))
    assert last.kind == "base"
    assert await restored(writer(store, 2)) == (conversation(36), last)
    following = await workflow.checkpoint(conversation(37))
    assert (following.kind, following.parent) == ("delta", last.id)
    assert await restored(writer(store, 2)) == (conversation(37), following)


async def test_a_new_worker_can_save_if_the_newest_checkpoint_can_not_be_restored() -> None:
    store = MemoryStore()
    made = [await writer(store).checkpoint(conversation(turns)) for turns in (30, 31)]
    assert [checkpoint.kind for checkpoint in made] == ["base", "delta"]
    del store.rows[max(own_rows(store))]
    with pytest.raises(
        DataLossError, match=f"{made[1].id} of 'job' can't be restored: it is the difference to {made[0].id}"
    ):
        await writer(store, 2).restore()
    saved = await writer(store, 3).checkpoint("anew")
    assert (saved.id, saved.parent, saved.kind) == ("3-0303030303030303", None, "base")
    assert await restored(writer(store, 2)) == ("anew", saved)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda value: b"junk", "is not readable"),
        (lambda value: value.replace(b"2024-05-01T12:00:00", b"NaT".ljust(19)), "has unreadable metadata"),
    ],
)
async def test_a_damaged_checkpoint_does_not_prevent_new_ones(
    damage: Callable[[bytes], bytes], message: str
) -> None:
    store = MemoryStore()
    made = await writer(store).checkpoint("lost", {"due": NOON.replace(tzinfo=None)})
    [(key, row)] = own_rows(store).items()
    store.rows[key] = msgspec.structs.replace(row, value=damage(row.value))
    with pytest.raises(DataLossError, match=f"checkpoint {made.id} {message}"):
        await writer(store, 2).restore()
    saved = await writer(store, 2).checkpoint("saved")
    assert await restored(writer(store, 3)) == ("saved", saved)


@pytest.mark.gate
async def test_saving_a_growing_state_often_takes_little_more_space_than_saving_it_once() -> None:
    store = MemoryStore()
    workflow = writer(store)
    dice = random.Random(1)
    turns: list[bytes] = []
    for _ in range(200):
        turns.append(dice.randbytes(1_000))
        await workflow.checkpoint(turns)
    assert sum(len(row.value) for row in store.rows.values()) < 2.5 * 200_000


@pytest.mark.gate
async def test_a_small_change_to_a_large_state_is_stored_in_few_bytes() -> None:
    store = MemoryStore()
    workflow = writer(store)
    state = {"blobs": [os.urandom(1 << 16) for _ in range(80)]}
    await workflow.checkpoint(state)
    state["blobs"][40] = b"changed"
    made = await workflow.checkpoint(state)
    assert (made.kind, made.stored_bytes < 10_000, made.size > 5_000_000) == ("delta", True, True)
    assert (await restored(writer(store, 2)))[0] == state


async def test_old_states_are_migrated_on_restore() -> None:
    store = MemoryStore()

    def program(*migrations: Any) -> AsyncWorkflow:
        return AsyncWorkflow(store, "job", migrations=migrations)

    def rename(state: dict[str, Any]) -> dict[str, Any]:
        return {"files": state["names"]}

    def count(state: dict[str, Any]) -> dict[str, Any]:
        return {**state, "count": len(state["files"])}

    first = await program().checkpoint({"names": ["a"]})
    second = await program(rename).checkpoint({"files": ["a", "b"]})
    both = program(rename, count)
    assert (await restored(both, first.id))[0] == {"files": ["a"], "count": 1}
    assert (await restored(both, second.id))[0] == {"files": ["a", "b"], "count": 2}
    assert list(map(str, await both.diff(first.id, second.id))) == ["+ files[1]: 'b'", "~ count: 1 -> 2"]
    # A tool without migrations reads the stored state, and can save it again as it is, and fork it.
    tool = writer(store)
    found, _ = await restored(tool, second.id)
    assert found == {"files": ["a", "b"]}
    await tool.checkpoint(found)
    assert (await restored(both))[0] == {"files": ["a", "b"], "count": 2}
    await tool.fork("fork", second.id)
    fork = AsyncWorkflow(store, "fork", migrations=(rename, count))
    assert (await restored(fork))[0] == {"files": ["a", "b"], "count": 2}
    with pytest.raises(FailedPreconditionError, match="been through 1 migrations, and here there are 0"):
        await program().restore(second.id)


async def test_an_old_program_does_not_save_over_a_migrated_state() -> None:
    def program(*migrations: Any) -> AsyncWorkflow:
        return AsyncWorkflow(store, "job", migrations=migrations or None)

    def rename(state: dict[str, Any]) -> dict[str, Any]:
        return {"paths": state["files"]}

    def count(state: dict[str, Any]) -> dict[str, Any]:
        return {**state, "count": len(state["paths"])}

    store = MemoryStore()
    working, late, reading = program(), program(), program()
    await working.checkpoint({"files": ["a"]})
    await program(rename).checkpoint({"paths": ["a", "b"]})
    await reading.restore()
    for old in (late, reading):
        with pytest.raises(
            FailedPreconditionError, match="been through 1 migrations, and this program has none"
        ):
            await old.checkpoint({"files": ["c"]})
    # One that works on its own state, or has some of the migrations, saves in a form that is known.
    await working.checkpoint({"files": ["a", "d"]})
    assert (await restored(program(rename)))[0] == {"paths": ["a", "d"]}
    await program(rename, count).checkpoint({"paths": ["e"], "count": 1})
    await program(rename).checkpoint({"paths": ["e", "f"]})
    assert (await restored(program(rename, count)))[0] == {"paths": ["e", "f"], "count": 2}


async def test_a_chain_of_rows_with_fewer_fields_can_be_continued() -> None:
    """Each of its deltas is based on a whole state, never on another delta."""
    store = MemoryStore()
    old = writer(store)
    states = [conversation(turns) for turns in (30, 31, 32)]
    for state in states:
        await old.checkpoint(state)
    [*_, base] = sorted(own_rows(store))
    whole = codec.encode(states[0])
    for key, state in zip(sorted(own_rows(store))[:2], states[:0:-1], strict=True):
        fields = msgspec.msgpack.decode(store.rows[key].value)[:10]
        fields[3], fields[9] = "1-0101010101010101", delta.compress(codec.encode(state), whole)
        await store.put(key, msgspec.msgpack.encode(fields))
    await store.put(base, msgspec.msgpack.encode(msgspec.msgpack.decode(store.rows[base].value)[:10]))
    new = writer(store, 2)
    assert (await new.checkpoint(conversation(33))).kind == "delta"
    found = [(await restored(writer(store, 3), each.id))[0] for each in await new.list()]
    assert found == [conversation(turns) for turns in (33, 32, 31, 30)]
    assert await new.prune(2) == 2
    assert (await restored(writer(store, 3)))[0] == conversation(33)


@pytest.mark.gate
async def test_every_flipped_bit_of_a_stored_state_is_detected() -> None:
    store = MemoryStore()
    workflow = writer(store)
    await workflow.checkpoint({"text": "a" * 40, "n": [1, 2, 3]})
    await workflow.checkpoint({"text": "a" * 40, "n": [1, 2, 4]})
    genuine = own_rows(store)
    for key, row in genuine.items():
        payload = msgspec.msgpack.decode(row.value, type=checkpoints.CheckpointRecord).payload
        start = row.value.index(payload)
        for bit in range(8 * start, 8 * (start + len(payload))):
            damaged = bytearray(row.value)
            damaged[bit // 8] ^= 1 << bit % 8
            store.rows[key] = msgspec.structs.replace(row, value=bytes(damaged))
            try:
                found = await writer(store, 2).restore()
            except DataLossError:
                continue
            assert found is not None
            # Some bits of zstd's frame header do not affect the content.
            assert found.state == {"text": "a" * 40, "n": [1, 2, 4]}
        store.rows[key] = row


async def test_a_checksum_that_does_not_match_is_data_loss() -> None:
    store = MemoryStore()
    made = await writer(store).checkpoint({"step": 3})
    (key, row), *_ = store.rows.items()
    checksum = bytes.fromhex(made.checksum)
    store.rows[key] = msgspec.structs.replace(row, value=row.value.replace(checksum, bytes(16)))
    with pytest.raises(
        DataLossError, match=f"1-0101010101010101 of 'job' has checksum {made.checksum}, not 0000"
    ):
        await writer(store).restore()


async def test_an_unreadable_row_is_data_loss() -> None:
    store = MemoryStore()
    made = await writer(store).checkpoint({"step": 3})
    (key, row), *_ = store.rows.items()
    store.rows[key] = msgspec.structs.replace(row, value=b"junk")
    with pytest.raises(DataLossError, match=f"checkpoint {made.id} is not readable"):
        await writer(store).restore()


async def test_a_state_over_the_size_limit_is_refused_and_the_chain_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = MemoryStore()
    workflow = writer(store)
    monkeypatch.setattr(delta, "STATE_BYTES_MAX", 1_000)
    with pytest.raises(InvalidArgumentError, match="takes 1,004 bytes encoded; the limit is 1,000"):
        await workflow.checkpoint("x" * 1_001)
    assert (await workflow.checkpoint("ok")).parent is None
    assert len(await workflow.list()) == 1
