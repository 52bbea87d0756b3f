"""A simulated node's state and threads, for the product's applier, and the repair of a damaged state."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from chaos.sim.world.buffered_tables import BufferedTables, View
from chaos.sim.world.clock import MS, EpochClock
from chaos.sim.world.memory_tables import MemoryTables
from chaos.sim.world.snapshot_disk import Prepared
from chaos.sim.world.throttle import Throttle
from raftstate.errors import DataLossError, RaftstateError, StorageError
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import WriteTables
from raftstate.server.machine.types import EntryResult, LongApply
from raftstate.server.node.environment import PreparedState
from raftstate.server.raft.conf_change import decode_conf_change
from raftstate.server.raft.errors import Compacted, Damaged
from raftstate.server.raft.membership import next_conf_state
from raftstate.server.raft.types import ConfState, Entry, EntryType

if TYPE_CHECKING:
    from chaos.sim.world.cluster import SimNode

ROOM_BYTES = 1 << 30
"""Size limits and free space of the simulated disks. A lack of space is a temporary fault."""
ROW_BYTES = 1 << 20
"""How much a changed row counts. So checkpoints come often, and applying sometimes waits for one."""
COLD_NS, COLDER_NS = 1_000 * MS, 3_000 * MS
"""How long a node's state is slow after its start, and how long if `cold_apply_s` is set."""


class SimState:
    """The part of a `StateStore` that the applier and the services use.

    If the disk is full, some transactions fail.
    """

    map_bytes = ROOM_BYTES
    failure = None

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self.tables = BufferedTables(node.checkpoint.copy())
        self._clean_writes = 0
        """The rows written before the last finished checkpoint began."""
        cold_s, node.cold_apply_s = node.cold_apply_s, 0.0
        self.delay_s = max(cold_s, node.cluster.apply_delay_s)
        lasts_ns = COLDER_NS if cold_s else COLD_NS
        self._cold_until_ns = node.cluster.time.now_ns + lasts_ns if self.delay_s else 0

    @property
    def is_cold(self) -> bool:
        """Whether applying takes long: it was opened recently, or its pages come from a slow disk."""
        return self._node.cluster.time.now_ns < self._cold_until_ns or bool(self._node.page_throttle.delay_s)

    def spend_apply_time(self) -> None:
        """Advance the simulated clock by the time of one transaction."""
        cluster = self._node.cluster
        if cluster.apply_time is not None:
            cluster.time.now_ns += cluster.apply_time.took_ns
            self._node.cpu_wait_ns += cluster.apply_time.waited_ns

    @contextmanager
    def write(self, budget: object = None) -> Iterator[BufferedTables]:
        node = self._node
        with self.tables.write() as tables:
            tables.in_memory = False
            yield tables
            lacks_room = not tables.in_memory and node.disk_is_full
            if node.state_is_full or (lacks_room and node.cluster.random.random() < 0.7):
                raise _full()

    def read(self, budget: object = None) -> View:
        """The tables at this moment. A read must not see entries that are applied while it runs."""
        return self.tables.view()

    @property
    def durable_applied_index(self) -> int:
        return read_meta(self._node.checkpoint).applied_index

    @property
    def dirtied_bytes(self) -> int:
        node = self._node
        if node.checkpoints_stall or node.cluster.log_margin is None:
            return 0
        return (self.tables.writes - self._clean_writes) * ROW_BYTES

    def begin_checkpoint(self, applied_index: int) -> _Checkpoint:
        node = self._node
        with self.tables.write() as tables:
            if tables.freeze() and node.disk_is_full and node.cluster.random.random() < 0.5:
                raise _full()
            tables.flush()
        return _Checkpoint(node, self)

    def finished(self, writes: int) -> None:
        """A checkpoint is finished that began after so many writes."""
        self._clean_writes = writes

    def adopt(self, tables: MemoryTables) -> None:
        """Continue with another state."""
        self.tables, self._clean_writes = BufferedTables(tables), 0
        self._node.is_switched = False

    def size_bytes(self) -> int:
        return 0

    def disk_free_bytes(self) -> int:
        return ROOM_BYTES


def _full() -> StorageError:
    return StorageError("the disk is full", detail={"errno": errno.ENOSPC})


class SimMachine(Machine):
    """While its node's state is cold, applying is left to the thread."""

    def __init__(self, state: SimState) -> None:
        super().__init__(state.tables)
        self._state = state

    def apply(
        self,
        tables: WriteTables,
        entries: Sequence[Entry],
        conf_states: Mapping[int, ConfState],
        **options: int,
    ) -> list[EntryResult]:
        is_on_loop = options.get("keys_at_once_max") is not None
        if is_on_loop and self._state.is_cold:
            raise LongApply
        if is_on_loop:
            self._state.spend_apply_time()
        return super().apply(tables, entries, conf_states, **options)


class _Checkpoint:
    def __init__(self, node: SimNode, state: SimState) -> None:
        self._node, self._state = node, state
        self._tables, self._writes = state.tables.stored.copy(), state.tables.writes
        self._before = node.checkpoint

    def sync(self) -> None:
        if self._node.disk_is_full:
            raise _full()
        # If another state is current by now, no start will open this one.
        if self._node.checkpoint is self._before and not self._node.is_switched:
            self._node.checkpoint = self._tables

    def finish(self) -> None:
        self._state.finished(self._writes)


class SimThread:
    """Does its work at the end of a delay. Nothing runs in parallel in the simulation."""

    def __init__(self, clock: EpochClock, delay_s: Callable[[], float], throttle: Throttle) -> None:
        self._clock, self._delay_s, self._throttle = clock, delay_s, throttle

    def run(self, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        def run() -> None:
            try:
                result = work()
            except RaftstateError as error:
                result = error
            done(result)

        self._clock.call_after_disk(self._delay_s(), self._throttle, run)

    async def end(self) -> None:
        raise NotImplementedError("simulated nodes only crash")


class StateRepair:
    """Stands for `copied_state.NodeRepair`: another node's checkpoint arrives after a while, and the log is
    replayed on it.
    """

    def __init__(self, node: SimNode, clock: EpochClock) -> None:
        self._node, self._clock = node, clock

    def mark(self, reason: str) -> None:
        self._clock.call_later(0.002, lambda: setattr(self._node, "distrusted", reason))

    def hold_log(self) -> int:
        self._node.log_is_held = True
        return self._node.storage.first_index() - 1

    def release_log(self) -> None:
        self._node.log_is_held = False

    def rebuild(
        self,
        prepared: PreparedState,
        check: Callable[[int, int], None],
        done: Callable[[BaseException | None], None],
    ) -> None:
        assert isinstance(prepared, Prepared)
        node, tables = self._node, prepared.tables
        index = prepared.metadata.index
        machine = Machine(tables)

        def wait() -> None:
            applied = node.driver.applied_index
            if node.applier.is_stalled:
                known = min(node.driver.committed_index, node.storage.last_index())
                applied = max(applied, known)
            if applied < index:
                self._clock.call_later(0.005, wait)
            else:
                self._clock.call_later(node.cluster.random.uniform(0, 0.02), make_current)

        def replay() -> None:
            for at in range(machine.applied_index + 1, node.driver.applied_index + 1):
                [entry] = node.storage.entries(at, at + 1, 1 << 30)
                states = {}
                if entry.type is not EntryType.NORMAL:
                    states[at] = next_conf_state(machine.conf_state(), decode_conf_change(entry))
                machine.apply(tables, [entry], states)

        def make_current() -> None:
            try:
                if node.is_switched:
                    raise DataLossError("a snapshot was installed meanwhile")
                replay()
                check(machine.applied_index, machine.digest)
            except (Compacted, Damaged, RaftstateError) as error:
                # The next attempt may succeed.
                self.release_log()
                done(error)
                return
            node.checkpoint, node.distrusted, node.is_switched = tables.copy(), "", True
            node.applier.replace(lambda: node.state.adopt(tables), switched, catch_up=replay)

        def switched(error: BaseException | None) -> None:
            self.release_log()
            if error is None:
                node.rebuilds += 1
                node.driver.state_rebuilt(machine.applied_index)
                done(None)
            else:
                node.driver.halt(error)

        wait()
