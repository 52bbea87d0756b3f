"""Tests checkpoints and results of steps that don't fit into a row. Here a row has 2,000 bytes."""

from __future__ import annotations

import random
from typing import Any

import pytest

import raftstate
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.models.base import chunks
from raftstate.models.base.tuples import pack
from raftstate.models.workflow import checkpoints, large_rows, rows, steps
from tests.models.older import Clock

LARGE = random.Random(1).randbytes(3_500)
OTHER = random.Random(2).randbytes(3_500)


@pytest.fixture(autouse=True)
def _small_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (checkpoints, steps):
        monkeypatch.setattr(module, "ROW_BYTES_MAX", 2_000)
    for module in (chunks, large_rows):
        monkeypatch.setattr(module, "CHUNK_BYTES", 1_000)
    for module in (large_rows, steps):
        monkeypatch.setattr(module, "SMALL_BYTES_MAX", 500)


def piece_keys(store: raftstate.Client) -> list[bytes]:
    return [row.key for row in store.scan(prefix=pack(("workflow", "w", "piece")))]


def state_of(store: raftstate.Client, name: str = "w", id: str | None = None) -> Any:
    restored = store.workflow(name).restore(id)
    assert restored is not None
    return restored.state


@pytest.mark.gate
def test_large_checkpoints_are_restored_pruned_and_deleted(store: raftstate.Client) -> None:
    workflow = store.workflow("w")
    states = [LARGE[:1_500], LARGE * 2, LARGE * 2 + OTHER, LARGE * 2 + OTHER + b"!"]
    made = [workflow.checkpoint(states[0])]
    assert piece_keys(store) == []
    made += [workflow.checkpoint(state) for state in states[1:]]
    assert [each.kind for each in made] == ["base", "delta", "delta", "delta"]
    assert made[2].stored_bytes > len(OTHER)
    assert (workflow.list(), workflow.verify()) == (made[::-1], [])
    assert [state_of(store, id=each.id) for each in made] == states
    assert workflow.prune(keep=1) == 3
    assert (state_of(store), len(piece_keys(store))) == (states[-1], 8)
    workflow.delete()
    assert store.range(prefix=pack(("workflow",))).kvs == ()


@pytest.mark.gate
def test_a_workflow_that_has_expired_leaves_no_pieces(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, workflow = Clock(monkeypatch), store.workflow("w", keep=60)
    for seed in range(12):
        workflow.checkpoint(random.Random(seed).randbytes(2_500), events=[{"type": "saved"}])
    assert piece_keys(store)
    clock.tick(60)
    assert store.upkeep()["workflows"] == 1
    assert store.range().kvs == ()


@pytest.mark.gate
def test_a_fork_has_pieces_of_its_own(store: raftstate.Client) -> None:
    with store.workflow("w").claim(ttl=120) as run:
        assert run.step("load", bytes, OTHER) == OTHER
        with pytest.raises(InvalidArgumentError, match="without with_checkpoint"):
            run.with_options(with_checkpoint=True).step("more", bytes, OTHER)
        run.checkpoint(LARGE)
        run.fork("f")
        run.delete()
    with store.workflow("f").claim(ttl=120) as run:
        assert (state_of(store, "f"), run.step("load", bytes)) == (LARGE, OTHER)


@pytest.mark.gate
def test_a_restore_can_skip_damaged_checkpoints(
    store: raftstate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    made = [store.workflow("w").checkpoint(state) for state in (OTHER, "whole", LARGE, OTHER)]
    for key in piece_keys(store):
        store.delete(key)
    workflow = store.workflow("w")
    assert workflow.restore(skip_damaged=True).state == "whole"
    assert f"restored checkpoint {made[1].id} instead" in caplog.text
    workflow.checkpoint("next")
    assert state_of(store) == "next"
    assert workflow.restore(made[3].id, skip_damaged=True).state == "whole"
    with pytest.raises(DataLossError):
        workflow.restore(made[0].id, skip_damaged=True)


def test_a_missing_piece_is_damage(store: raftstate.Client) -> None:
    made = store.workflow("w").checkpoint(LARGE)
    store.delete(piece_keys(store)[1])
    with pytest.raises(DataLossError, match="in pieces, and one of them is missing"):
        state_of(store)
    assert [each.id for each in store.workflow("w").verify()] == [made.id]


def test_a_worker_that_loses_its_claim_after_the_pieces_saves_nothing(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit_guard = chunks.ChunkWriter.commit_guard

    async def lose_the_claim(draft: chunks.ChunkWriter) -> Any:
        await store._async.delete(pack(("workflow", "w", "owner")))
        return await commit_guard(draft)

    with store.workflow("w").claim(ttl=120) as run, monkeypatch.context() as patch:
        patch.setattr(chunks.ChunkWriter, "commit_guard", lose_the_claim)
        with pytest.raises(ConflictError, match="claim"):
            run.checkpoint(LARGE)
    assert (store.workflow("w").list(), len(piece_keys(store))) == ([], 4)
    store.workflow("w").checkpoint(OTHER)
    assert (state_of(store), len(piece_keys(store))) == (OTHER, 4)


def test_a_reader_that_knows_no_pieces_gets_an_error_and_prunes_safely(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def as_it_is(_pieces: object, _row: object, payload: bytes, *_: object) -> bytes:
        return payload

    workflow = store.workflow("w")
    workflow.checkpoint(LARGE[:1_500])
    assert workflow.checkpoint(LARGE).kind == "delta"
    with monkeypatch.context() as patch:
        patch.setattr(rows, "whole_payload", as_it_is)
        with pytest.raises(DataLossError, match="compressed data is damaged"):
            state_of(store)
        assert store.workflow("w").prune(keep=1) == 0
    assert state_of(store) == LARGE


def test_a_large_checkpoint_is_saved_together_with_other_things(store: raftstate.Client) -> None:
    store.together(lambda t: (t.workflow("w").checkpoint(LARGE), t.put("done", b"")))
    assert (state_of(store), len(piece_keys(store))) == (LARGE, 4)
