"""A cluster of one node with a real log and state, and without a network."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from unittest.mock import Mock

from raftstate.errors import DataLossError
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import Batch, BatchResult, Member
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.environment import Timing, World
from raftstate.server.node.files.applier import ApplierEvents, StateApplier
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.members.membership import Membership
from raftstate.server.node.members.peer_access import OwnMember
from raftstate.server.node.pacer import Pacer
from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.node.reader import LocalReader
from raftstate.server.node.service import ReadConsistency
from raftstate.server.node.snapshots.disk import StateSnapshots
from raftstate.server.node.startup import StartStorage
from raftstate.server.raft.config import Config
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.state import StateStore


class NoNetwork:
    """The network of a node that is alone."""

    def send(self, to: int, body: PeerBody) -> bool:
        return False


class Rig:
    """A cluster of one node. `backlog` has the entries that its log holds at the start, committed but not
    applied."""

    def __init__(self, path: Path, backlog: Sequence[Entry] = ()) -> None:
        loop = asyncio.get_running_loop()
        clock = LoopClock(loop)
        self.halts: list[BaseException] = []
        self.damage: list[DataLossError] = []
        self.log = LogStore.open(path / "log", map_bytes=1 << 28, create=True)
        if backlog:
            self.log.publish(self.log.write(HardState(1, 1, backlog[-1].index), backlog))
        self.state = StateStore.create(path, map_bytes=1 << 28)
        with self.state.write() as tables:
            Machine.bootstrap(tables, 7, [Member(1, 1, "n1", "peer", "client")])
        with self.state.read() as tables:
            self.machine = machine = Machine(tables)
        self.writer = LogWriter(self.log, loop.call_soon_threadsafe, clock_ns=clock.monotonic_ns)
        self.snapshot_disk = StateSnapshots(self.state, path, 7, Pacer(time.monotonic_ns))
        self.applier = StateApplier(
            machine,
            self.state,
            self.writer,
            clock,
            self.halts.append,
            log_margin_bytes=1 << 20,
            log_margin_entries=10_000,
            events=ApplierEvents(changed=lambda: self.node.watch_hub.applied(machine.new_changes)),
        )
        config = Config(
            id=1,
            storage=StartStorage(self.log, machine.conf_state(), 0, self.log.snapshot),
            random=random.Random(1),
            election_ticks=27,
            heartbeat_ticks=1,
            check_quorum=True,
            pre_vote=True,
            disable_proposal_forwarding=True,
        )
        world = World(
            clock,
            NoNetwork(),
            self.writer,
            self.applier,
            random.Random(1),
            self.halts.append,
            self.snapshot_disk,
        )
        self.driver = Driver(RawNode(config), machine, world, Timing(15, 405))
        own = OwnMember(7, 1, 1, "n1", "peer", "client")
        membership = Membership(self.driver, own, lambda: None)
        self.node = LocalService(
            self.driver,
            membership,
            self.log,
            self.state,
            on_damage=self.damage.append,
            applier=self.applier,
            scrubber=Mock(times_ms=lambda: (0, 0)),
            defragmenter=Mock(free_bytes=lambda: 0, why="", done_bytes=0, total_bytes=0),
            eraser=Mock(erased_index=0),
            snapshot_disk=self.snapshot_disk,
            name="n1",
            version="0",
        )
        self.driver.start()

    async def write(self, batch: CommandBatch) -> tuple[int, BatchResult]:
        item = Batch(batch.SerializeToString())
        index, _, result = await self.node.write(item, commands=len(batch.commands), timeout_s=5)
        assert isinstance(result, BatchResult)
        return index, result

    async def put(self, key: bytes, value: bytes = b"", lease: int = 0) -> int:
        batch = CommandBatch()
        put = batch.commands.add(serial=1).put
        put.key, put.value, put.lease = key, value, lease
        return (await self.write(batch))[0]

    async def close(self) -> None:
        self.driver.stop()
        self.writer.close()
        self.node.close()
        clean = await self.applier.close()
        self.snapshot_disk.close()
        self.state.close(clean=clean)
        self.log.close()


def reader(
    rig: Rig, mode: ReadConsistency, min_applied_index: int = 0, timeout_s: float = 5
) -> AbstractAsyncContextManager[LocalReader]:
    return rig.node.reader(
        mode, max_staleness_ms=60_000, timeout_s=timeout_s, min_applied_index=min_applied_index
    )


def puts(*keys: str) -> CommandBatch:
    batch = CommandBatch()
    for serial, key in enumerate(keys, 1):
        batch.commands.add(serial=serial).put.key = key.encode()
    return batch
