"""An applier with a real state and log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Batch, EntryResult, Envelope, Item, Member
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.files.applier import ApplierEvents, StateApplier
from raftstate.server.node.files.state_swap import StateRebuilder
from raftstate.server.node.pacer import Pacer
from raftstate.server.node.snapshots.disk import StateSnapshots
from raftstate.server.raft.types import ConfState, Entry, HardState
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.snapshot import PreparedGeneration, write_snapshot
from raftstate.server.storage.state.snapshot_format import SnapshotMeta
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.whole_state import Work, content_of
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
        self.snapshot_disk = StateSnapshots(self.state, path, 7, Pacer(time.monotonic_ns))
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


class HeldThread:
    """Does its work when `finish` is called."""

    def __init__(self) -> None:
        self.held: list[Callable[[], None]] = []

    def run(self, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.held.append(lambda: done(work()))

    async def end(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        self.held.pop(0)()


class RebuildRig(Rig):
    """A rig with a state that can be replaced. It also plays the driver of the node."""

    def __init__(self, path: Path, *, create: bool = True) -> None:
        super().__init__(path, create=create)
        self.path = path
        self.applied_index = self.machine.applied_index
        self.committed_index = self.applied_index
        self.running = True
        self.rebuilt_from: list[int] = []
        self.rebuilder = StateRebuilder(self.state, self.log, self.applier, self, self.halts.append)
        self.events.log_needed_from = self.rebuilder.log_needed_from

    def state_rebuilt(self, index: int) -> None:
        self.rebuilt_from.append(index)

    async def put(self, *keys: str, value: bytes = b"v") -> list[EntryResult]:
        results = await self.apply(self.entry(self.puts(list(keys), value)))
        self.applied_index = self.committed_index = self.index
        return results

    def copy(self, into: Rig | None = None) -> PreparedGeneration:
        """Return a generation that is built from a snapshot of the current state, here or in another rig."""
        path = self.path / "snapshot-1"
        with self.state.read() as tables:
            meta = read_meta(tables)
            rows, raw_bytes = content_of(tables)
            write_snapshot(
                tables,
                SnapshotMeta(
                    meta.cluster_id,
                    meta.applied_index,
                    meta.applied_term,
                    meta.conf_state,
                    meta.machine_version,
                    rows,
                    raw_bytes,
                ),
                path,
                Work(),
            )
        builder = (into or self).state.build(7)
        builder.feed(path.read_bytes())
        path.unlink()
        return builder.finish(Work())

    def value(self, key: str) -> bytes | None:
        with self.state.read() as tables:
            pair = Reader(tables).get(key.encode())
        return None if pair is None else pair.value

    def lose(self, key: str) -> None:
        """Let a key vanish, as with a damaged page."""
        with self.state.write() as tables:
            assert tables.delete(Table.INDEX, key.encode())

    def flip(self, key: str) -> None:
        """Damage the index row of a key."""
        with self.state.write() as tables:
            row = tables.get(Table.INDEX, key.encode())
            assert row is not None
            tables.put(Table.INDEX, key.encode(), row[:-1] + bytes([row[-1] ^ 1]))

    async def close(self) -> bool:
        self.rebuilder.close()
        self.rebuilder.join()
        return await super().close()
