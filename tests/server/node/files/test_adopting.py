"""The applier with a real state and log: how another state takes the place of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import CompactTo
from raftstate.server.machine.verify import check_state
from raftstate.server.node.environment import PreparedState, SnapshotFile
from raftstate.server.node.files.applier import KEYS_ON_LOOP_MAX
from raftstate.server.raft.types import HardState
from tests.server.node.files.rig import Rig, state_of


async def prepared_of(rig: Rig, path: Path, batches: int) -> PreparedState:
    """Return a verified copy of another node's state that is `batches` entries ahead of this one."""
    other = Rig(path)
    try:
        for number in range(rig.index + batches):
            await other.apply(other.entry(other.puts([f"k{n:02d}" for n in range(50)], b"%d" % number)))
        made: asyncio.Future[SnapshotFile | BaseException] = asyncio.get_running_loop().create_future()
        other.snapshot_disk.make(made.set_result)
        file = await made
        assert isinstance(file, SnapshotFile)
        content = (path / file.name).read_bytes()
    finally:
        await other.close()
    build = rig.snapshot_disk.build()
    for at in range(0, len(content), 5_000):
        build.feed(content[at : at + 5_000], lambda error: None)
    done: asyncio.Future[PreparedState | BaseException] = asyncio.get_running_loop().create_future()
    build.finish(done.set_result)
    prepared = await done
    assert not isinstance(prepared, BaseException), prepared
    return prepared


async def make_current(rig: Rig, prepared: PreparedState) -> None:
    """Make the prepared state current and begin a new log, as the driver does."""
    loop = asyncio.get_running_loop()
    metadata = prepared.metadata
    written: asyncio.Future[BaseException | None] = loop.create_future()
    rig.writer.install(
        lambda: rig.snapshot_disk.make_current(prepared),
        HardState(1, 1, metadata.index),
        metadata.index,
        metadata.term,
        written.set_result,
    )
    assert await written is None


async def adopt(rig: Rig, prepared: PreparedState, on_adopted: Callable[[], None] = lambda: None) -> None:
    """Make the prepared state current, and let the applier continue with it."""
    await make_current(rig, prepared)
    adopted: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None) -> None:
        assert error is None
        on_adopted()
        adopted.set_result(None)

    rig.applier.replace(lambda: rig.snapshot_disk.adopt(prepared), done)
    await adopted
    rig.index = prepared.metadata.index


async def test_an_adopted_state_replaces_the_old_one_and_later_entries_are_applied_to_it(
    rig: Rig, tmp_path: Path
) -> None:
    await rig.overwrite(3)
    told: list[str] = []
    rig.events.changed = lambda: told.append("applied")
    reader = rig.state.read()
    before = reader.count(Table.INDEX)
    old_path = rig.state.path
    prepared = await prepared_of(rig, tmp_path / "other", 4)
    await adopt(rig, prepared, lambda: told.append("adopted"))
    assert told == ["adopted", "applied"]
    assert state_of(rig) == (7, 7, 50)
    assert rig.log.first_index() == 8
    # An open read transaction still sees the old state.
    assert reader.count(Table.INDEX) == before == 500
    assert old_path.exists()
    reader.__exit__(None, None, None)
    await rig.apply(rig.entry(rig.puts(["new"], b"v")))
    assert state_of(rig) == (8, 8, 51)


async def test_waiting_entries_that_an_adopted_state_already_holds_are_not_applied_again(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The switch would wait for a checkpoint that is under way.
    monkeypatch.setattr("raftstate.server.node.files.checkpoints.CHECKPOINT_NS", 10**12)
    await rig.apply(rig.entry(rig.puts(["a"], b"v")))
    prepared = await prepared_of(rig, tmp_path / "other", 5)
    await make_current(rig, prepared)
    called: list[object] = []
    rig.applier.is_stalled = True  # so that the entry waits
    rig.applier.apply([rig.entry(rig.puts(["b"], b"v"))], {}, called.append)
    rig.applier.replace(
        lambda: rig.snapshot_disk.adopt(prepared), lambda error: called.append(error or "adopted")
    )
    rig.index = prepared.metadata.index
    assert called == ["adopted"]
    assert rig.machine.applied_index == prepared.metadata.index
    async with asyncio.timeout(20):
        await rig.apply(rig.entry(rig.puts(["c"], b"v")))


@pytest.mark.gate
async def test_a_state_is_adopted_after_a_running_transaction_and_a_running_checkpoint(
    rig: Rig, tmp_path: Path
) -> None:
    keys = [f"k/{number:05d}" for number in range(KEYS_ON_LOOP_MAX + 500)]
    for at in range(0, len(keys), 500):
        await rig.apply(rig.entry(rig.puts(keys[at : at + 500], b"v")))
    prepared = await prepared_of(rig, tmp_path / "other", 5)
    delete = CommandBatch()
    operation = delete.commands.add(serial=1).delete
    operation.key, operation.range_end = b"k/", b"k0"
    results: list[object] = []
    entry = rig.entry(delete)
    rig.applier.checkpoints.take()
    rig.applier.apply([entry], {}, results.append)
    assert rig.applier.is_busy
    await adopt(rig, prepared)
    assert len(results) == 1
    assert state_of(rig) == (prepared.metadata.index, prepared.metadata.index, 50)


@pytest.mark.gate
async def test_a_sweep_of_the_old_state_does_not_continue_in_the_new_one(rig: Rig, tmp_path: Path) -> None:
    await rig.overwrite(8)
    rig.events.needs_before = lambda _: True
    await rig.apply(rig.entry_of(CompactTo(rig.machine.revision - 1)))
    with rig.state.write() as tables:
        rig.machine.sweep(tables, 300)
    assert rig.machine.sweep_pending
    await rig.apply(rig.entry(rig.puts(["a"], b"v")))
    await adopt(rig, await prepared_of(rig, tmp_path / "other", 5))
    assert not rig.machine.sweep_pending
    rig.events.needs_before = lambda _: False
    await rig.apply(rig.entry_of(CompactTo(rig.machine.revision - 1)))
    await rig.until_swept()
    with rig.state.read() as tables:
        check_state(tables)


async def test_a_stop_between_making_a_state_current_and_adopting_it_keeps_the_state_and_the_log(
    tmp_path: Path,
) -> None:
    rig = Rig(tmp_path / "own")
    await rig.overwrite(2)
    prepared = await prepared_of(rig, tmp_path / "other", 5)
    await make_current(rig, prepared)
    index = prepared.metadata.index
    rig.writer.close()
    await rig.applier.close()
    rig.snapshot_disk.close()
    rig.state.close(clean=False)
    rig.log.close()
    again = Rig(tmp_path / "own", create=False)
    assert again.machine.applied_index == index
    assert again.log.first_index() == index + 1
    assert await again.close()
