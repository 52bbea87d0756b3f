"""A node that monitors its disk space, with real stores."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftstate.errors import ResourceExhaustedError
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.node.consensus.writes.gate import Writes
from raftstate.server.node.files import disk_space
from raftstate.server.node.files.disk_space import DiskSettings, DiskWatch
from raftstate.server.node.service import ReadConsistency
from raftstate.server.storage.reserve import Reserve
from raftstate.server.storage.space import FileSystem
from tests.server.node.rig import Rig, reader
from tests.support.waiting import until_async

MB = 1 << 20

READER = """
import sys, time, lmdb
environment = lmdb.open(sys.argv[1], max_dbs=8, max_readers=512, map_size=1 << 28)
transaction = environment.begin()
print("reading", flush=True)
time.sleep(600)
"""


class Watched(Rig):
    """A node on a disk of 100 MiB. A test sets how much of it is free."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(path)
        self.path = path
        self.free_bytes = 90 * MB
        monkeypatch.setattr(disk_space, "POLL_S", 0.01)
        monkeypatch.setattr(disk_space, "POLL_NEAR_S", 0.01)
        monkeypatch.setattr(disk_space, "POLLS_PER_READER_CHECK", 1)
        monkeypatch.setattr(disk_space, "file_system", lambda _path: FileSystem(100 * MB, self.free_bytes))
        self.reserve = Reserve(path, MB)
        self.watch = DiskWatch(
            self.driver,
            self.log,
            self.state,
            self.writer,
            self.applier,
            self.reserve,
            path=path,
            settings=DiskSettings(),
        )

    @property
    def writes(self) -> Writes:
        return self.driver.gate.writes

    async def delete(self, key: bytes) -> None:
        batch = CommandBatch()
        batch.commands.add(serial=1).delete.key = key
        await self.write(batch)

    async def close(self) -> None:
        self.watch.close()
        await super().close()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Watched]:
    node = Watched(tmp_path, monkeypatch)
    yield node
    await node.close()
    assert node.halts == []


async def test_the_floors_apply_from_the_start_and_end_by_themselves(node: Watched) -> None:
    node.free_bytes = 15 * MB
    node.watch.start()
    with pytest.raises(ResourceExhaustedError, match=r"node 1, the leader: 15\.\d MiB of room are left"):
        await node.put(b"a", b"1")
    await node.delete(b"a")
    assert len(node.driver.health.alarms) == 1
    node.free_bytes = 5 * MB
    await until_async(lambda: node.writes is Writes.NONE)
    with pytest.raises(ResourceExhaustedError, match="only reads go on"):
        await node.delete(b"a")
    async with reader(node, ReadConsistency.LINEARIZABLE) as state:
        assert await state.get(b"a") is None
    # The only voter stays leader: it must take deletions once there is some room.
    assert node.driver.health.may_lead
    node.free_bytes = 90 * MB
    await until_async(lambda: node.writes is Writes.ALL)
    await node.put(b"a", b"1")
    assert node.driver.health.alarms == ()


@pytest.mark.case(51)
async def test_while_disk_space_is_short_the_log_is_cut_closely(node: Watched) -> None:
    node.watch.start()
    assert not node.applier.log.space_is_short
    node.free_bytes = 15 * MB
    await until_async(lambda: node.writes is Writes.FREEING)
    assert node.applier.log.space_is_short
    node.free_bytes = 90 * MB
    await until_async(lambda: node.writes is Writes.ALL)
    assert not node.applier.log.space_is_short


async def test_many_writes_between_two_regular_checks_start_a_check_of_the_disk(
    node: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("POLL_S", "POLL_NEAR_S"):
        monkeypatch.setattr(disk_space, name, 1_000)
    node.free_bytes = 22 * MB
    node.watch.start()

    async def fill() -> None:
        for _ in range(100):
            await node.put(b"a", bytes(64 << 10))
            node.free_bytes -= 128 << 10

    with pytest.raises(ResourceExhaustedError):
        await fill()
    assert 18 * MB < node.free_bytes < 22 * MB


async def test_a_write_without_room_and_a_new_leader_start_a_check_of_the_disk(
    node: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("POLL_S", "POLL_NEAR_S"):
        monkeypatch.setattr(disk_space, name, 1_000)
    node.watch.start()
    node.applier.full = "the disk is full"
    node.watch.ticked()
    assert node.writes is Writes.NONE
    node.applier.full = None
    node.watch.leader_changed(1)
    assert node.driver.gate.is_open


async def test_the_reserve_is_made_while_there_is_room_and_made_again_after_its_use(node: Watched) -> None:
    node.watch.start()
    assert node.reserve.held
    node.reserve.release()
    node.free_bytes = 10 * MB
    await until_async(
        lambda: node.watch.measured is not None and node.watch.measured.disk.free_bytes == 10 * MB
    )
    assert not node.reserve.held
    node.free_bytes = 90 * MB
    await until_async(lambda: node.reserve.held)


@pytest.mark.case(58)
async def test_without_a_free_reader_slot_reads_fail_but_writes_and_the_node_go_on(node: Watched) -> None:
    node.watch.start()
    await node.put(b"a", b"1")
    readers = []
    while True:
        try:
            readers.append(node.state.read())
        except ResourceExhaustedError:
            break
    with pytest.raises(ResourceExhaustedError, match="no reader slot is free"):
        async with reader(node, ReadConsistency.LOCAL):
            pass
    node.free_bytes = 15 * MB
    await until_async(lambda: node.writes is Writes.FREEING)
    node.free_bytes = 90 * MB
    await until_async(lambda: node.writes is Writes.ALL)
    await node.put(b"b", b"1")
    readers.clear()
    async with reader(node, ReadConsistency.LOCAL) as state:
        assert await state.get(b"b") is not None


@pytest.mark.case(55)
async def test_the_reader_slot_of_a_process_that_died_is_freed_by_a_later_check(node: Watched) -> None:
    node.watch._inspect()
    process = subprocess.Popen(  # noqa: ASYNC220 - it returns at once
        [sys.executable, "-c", READER, str(node.state.path)], stdout=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        assert await asyncio.to_thread(process.stdout.readline) == "reading\n"
    finally:
        process.kill()
        await asyncio.to_thread(process.communicate)
    assert process.pid in {each.pid for each in node.state.readers()[0]}
    node.watch._inspect()
    assert process.pid not in {each.pid for each in node.state.readers()[0]}


@pytest.mark.gate
@pytest.mark.case(55)
@pytest.mark.case(57)
async def test_a_long_reader_of_another_process_is_reported_and_its_slot_is_freed_after_its_death(
    node: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "OLD_READER_NS", 50_000_000)
    process = subprocess.Popen(  # noqa: ASYNC220 - it returns at once
        [sys.executable, "-c", READER, str(node.state.path)], stdout=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        assert await asyncio.to_thread(process.stdout.readline) == "reading\n"
        node.watch.start()
        await node.put(b"a", b"1")
        await until_async(
            lambda: any(f"process {process.pid} " in each for each in node.driver.health.alarms)
        )
        assert node.watch.measured is not None
        assert node.watch.measured.room_bytes == 90 * MB
        process.send_signal(signal.SIGSTOP)
        assert process.pid in {each.pid for each in node.state.readers()[0]}
    finally:
        process.kill()
        await asyncio.to_thread(process.communicate)
    await until_async(lambda: process.pid not in {each.pid for each in node.state.readers()[0]})
    await until_async(lambda: node.driver.health.alarms == ())
