"""An applier with a real state and log."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Batch, EntryResult, Envelope, Item, Member
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.files.applier import ApplierEvents, StateApplier
from raftstate.server.node.snapshots.disk import StateSnapshots
from raftstate.server.node.throttle import Throttle
from raftstate.server.raft.types import ConfState, Entry, HardState
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.state import StateStore
from tests.support.waiting import until_async

MARGIN_BYTES = 4 << 20
MARGIN_ENTRIES = 200_000


class Rig:
    """An applier with a state and a log in a directory. Tests give it the entries."""

    def __init__(self, path: Path, *, create: bool = True) -> None:
        path.mkdir(exist_ok=True)
        loop = asyncio.get_running_loop()
        clock = LoopClock(loop)
        self.log = LogStore.open(path / "log", map_bytes=1 << 28, create=create)
        if create:
            self.state = StateStore.create(path, map_bytes=1 << 28)
            with self.state.write() as tables:
                Machine.bootstrap(tables, 7, [Member(1, 1, "n1", "peer", "client")])
        else:
            self.state = StateStore.open(path)
        with self.state.read() as tables:
            self.machine = Machine(tables)
        self.writer = LogWriter(self.log, loop.call_soon_threadsafe, clock_ns=clock.monotonic_ns)
        self.halts: list[BaseException] = []
        self.snapshot_disk = StateSnapshots(self.state, path, 7, Throttle())
        self.events = ApplierEvents()
        self.applier = StateApplier(
            self.machine,
            self.state,
            self.writer,
            clock,
            self.halts.append,
            log_margin_bytes=MARGIN_BYTES,
            log_margin_entries=MARGIN_ENTRIES,
            log_boundary=self.log.first_index() - 1,
            events=self.events,
        )
        self.index = self.machine.applied_index

    def entry(self, batch: CommandBatch) -> Entry:
        return self.entry_of(Batch(batch.SerializeToString()))

    def entry_of(self, item: Item) -> Entry:
        self.index += 1
        return Entry(self.index, 1, data=msgspec.msgpack.encode(Envelope(0, 0, [item])))

    def changes(self) -> int:
        with self.state.read() as tables:
            return tables.count(Table.CHANGES)

    async def overwrite(self, times: int) -> None:
        """Put the same 500 keys `times` times."""
        for number in range(times):
            await self.apply(self.entry(self.puts([f"k{n:03d}" for n in range(500)], b"%d" % number)))

    async def until_swept(self) -> None:
        await until_async(lambda: not self.machine.sweep_pending)

    def puts(self, keys: list[str], value: bytes) -> CommandBatch:
        batch = CommandBatch()
        for serial, key in enumerate(keys):
            put = batch.commands.add(serial=serial).put
            put.key, put.value = key.encode(), value
        return batch

    async def apply(
        self, *entries: Entry, conf_states: dict[int, ConfState] | None = None
    ) -> list[EntryResult]:
        written: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        commit = entries[-1].index if entries else self.index
        self.writer.append(HardState(1, 1, commit), entries, written.set_result)
        assert await written is None
        done: asyncio.Future[list[EntryResult]] = asyncio.get_running_loop().create_future()
        self.applier.apply(entries, conf_states or {}, done.set_result)
        return await done

    async def close(self) -> bool:
        self.writer.close()
        clean = await self.applier.close()
        self.snapshot_disk.close()
        self.state.close(clean=clean)
        self.log.close()
        return clean


async def until_durable(rig: Rig, index: int) -> None:
    await until_async(lambda: rig.state.durable_applied_index >= index)


async def until_cut(rig: Rig, first_index: int) -> None:
    await until_async(lambda: rig.log.first_index() == first_index)


def state_of(rig: Rig) -> tuple[int, int, int]:
    with rig.state.read() as tables:
        return rig.machine.applied_index, Reader(tables).applied_index, tables.count(Table.INDEX)
