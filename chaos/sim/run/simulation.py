"""One run: a cluster, clients and a plan of faults, all from one seed. Invariants are checked all the time.

    1. Clients work while faults happen, for the given simulated time.
    2. Heal: all faults end, all nodes run, and clients finish their operations. All nodes must reach the same
       state in time.
    3. In some runs, disks then stay slow or hang for minutes. Clients must be served. Another heal follows.
    4. Each key is read once more at each node. Then the whole history is judged.

The same seed and plan give exactly the same run. `digest` is a checksum of all reported events.
"""

from __future__ import annotations

import random
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from unittest import mock

import msgspec
import xxhash

from chaos.invariants import Violation
from chaos.invariants.atomicity import check_atomicity
from chaos.invariants.commit_monotonic import CommitMonotonic
from chaos.invariants.configuration_safety import ConfigurationSafety
from chaos.invariants.election_safety import ElectionSafety
from chaos.invariants.exactly_once import check_exactly_once
from chaos.invariants.leader_completeness import LeaderCompleteness
from chaos.invariants.leases import Leases
from chaos.invariants.linearizability import check_linearizability
from chaos.invariants.log_matching import LogMatching
from chaos.invariants.serials import Serials
from chaos.invariants.session_reads import SessionReads
from chaos.invariants.state_machine_safety import StateMachineSafety
from chaos.invariants.views import Views
from chaos.invariants.watches import Change, check_watch
from chaos.sim.run.busy import BUSY_HOLDERS, is_busy, write_bulk
from chaos.sim.run.clients import Client, LeaseHolder
from chaos.sim.run.distances import SIDE_BY_SIDE, Distances, draw_distances
from chaos.sim.run.events import Event, operations, short
from chaos.sim.run.faults import LASTING, WHOLE_S, Fault, Injector, plan
from chaos.sim.run.inside import Inside
from chaos.sim.run.long_keys import LongKeys
from chaos.sim.run.observed import ObservedCluster, ObservedNode
from chaos.sim.run.operators import DRIFT_MAX, Operators
from chaos.sim.run.programs import LibraryClient
from chaos.sim.run.state_faults import BALLAST, BALLAST_VALUE, missing
from chaos.sim.world.clock import SimTimer
from chaos.sim.world.cluster import NotWithinError
from chaos.sim.world.log_disk import InjectedDiskError
from chaos.sim.world.memory_tables import MemoryTables
from raftstate.errors import FailedPreconditionError, InvariantError
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands import batch as machine_batch
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.layout import ChangeKind, change_key, read_change
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import (
    MACHINE_VERSION,
    Batch,
    BatchResult,
    Cancel,
    Cancelled,
    Code,
    EntryResult,
    Envelope,
    SessionId,
)
from raftstate.server.node.members import wiped_peers
from raftstate.server.node.peers.messages import Executed, Rejected
from raftstate.server.raft.types import ConfState, Entry, EntryType

_envelope = msgspec.msgpack.Decoder(Envelope)

HEAL_S_MAX = 40.0
"""Simulated time after the end of all faults in which all nodes must agree: 2,666 ticks."""
SESSION_BYTES_MAX = 250
"""Limit for a session's stored answers. About ten fit, so that sessions are full now and then."""
SILENT_NS = 8_000_000_000
"""How long a new incarnation must be silent before the node is replaced again: the answer with the
incarnation may have been lost. This is less than the heal may take.
"""
RETENTION_S = (0, 1)
"""How long history is kept: for ever, or, in every second pair of seeds, for a shorter time than nodes are
away.
"""
WATCH_S_MAX = 10.0
"""How long a watch may take after the heal if it has to begin again on another node."""
EXPIRY_S_MAX = 8.0
"""How long the last leases may last after the heal: their time to live, all their grace, and a bit."""
ALONE_EVERY = 8
"""Every eighth seed begins with a single node. Others join it, as in any run."""
CLIENTS, SLOTS = 3, 3
"""In addition to the client that sleeps for a long time."""
HOLDERS = 3
IMPATIENT = 1
"""Number of clients that give up early."""
OPERATIONS_PER_S = 14.0
"""Operations that clients try to start. Without faults, about eleven are done. Some faults add bursts of
writes.
"""
OPERATIONS_PER_S_MIN = 3.5
"""At least this many must end, whatever the faults: a cluster that does nothing violates nothing."""


@dataclass
class Run:
    """The result of a run."""

    seed: int
    seconds: float
    """Simulated time, without the heal phase."""
    faults: list[Fault]
    violation: str = ""
    broke: bool = False
    """Whether the violation is an unexpected exception, not a violated invariant."""
    unknown: str = ""
    """Why the result is unknown; empty: it is known."""
    trace: list[str] = field(default_factory=list)
    digest: str = ""
    operations: int = 0
    installed: dict[str, int] = field(default_factory=dict)
    skipped: dict[str, int] = field(default_factory=dict)
    ended_s: float = 0.0
    """When the run ended, by the clock of plan and trace."""
    heal_s: float = 0.0
    events: list[Event] = field(default_factory=list)


class Simulation:
    """One run of the simulator, from the start of the cluster to the verdict.

    Args:
        seed: determines everything random.
        seconds: simulated time before the heal phase.
        faults: the plan; None: the one that `plan` draws.
        distances: None: those of the seed.
    """

    def __init__(
        self,
        seed: int,
        seconds: float,
        faults: Sequence[Fault] | None = None,
        distances: Distances | None = None,
    ) -> None:
        self.seed = seed
        self.distances = distances or draw_distances(seed)
        self.healing = False
        self.think_s = CLIENTS * SLOTS / OPERATIONS_PER_S
        self.session_reads = SessionReads()
        self.views = Views()
        self.revision = self.compacted_revision = 0
        """The newest on any node."""
        self._history: list[Change] = []
        """All changes, as of the first node that has applied them."""
        self.leases = Leases(2 * DRIFT_MAX)
        self.run = Run(seed, seconds, list(plan(seed, seconds) if faults is None else faults))
        self._random = random.Random(f"{seed}/world")
        self._values = 0
        self._probed = 0
        """Operations during lasting faults. They don't make up for too few before."""
        self._checksum = xxhash.xxh3_64()
        self._began_ns = 0
        """When the trace's clock showed 0."""
        self._elections = ElectionSafety()
        self._logs = LogMatching()
        self._leaders = LeaderCompleteness()
        self._states = StateMachineSafety()
        self._commits = CommitMonotonic()
        self._serials = Serials()
        self._serials_to = 0
        """The last entry that was checked for its effects on sessions."""
        self._leader_of: dict[int, int] = {}
        self.ballast_index = 1 << 62
        """Index of the entry that wrote the permanent keys. Initially none."""
        size = 1 if seed % ALONE_EVERY == ALONE_EVERY - 1 else 3
        self._configurations = ConfigurationSafety((tuple(range(1, size + 1)), ()))
        self.inside: Inside  # made with the cluster
        retention_s = RETENTION_S[seed // 2 % 2]
        self.cluster = ObservedCluster(size, seed, self, retention_s)
        self.inside.start()
        self._clients = [
            Client(self, number, SLOTS, impatient=number < IMPATIENT) for number in range(CLIENTS - 1)
        ]
        self._clients.append(Client(self, CLIENTS, 1, sleepy=True))
        self.long_keys = LongKeys(self)
        self.programs = LibraryClient(self, CLIENTS - 1, SLOTS)
        self._holders = [
            LeaseHolder(self, number) for number in range(BUSY_HOLDERS if is_busy(seed) else HOLDERS)
        ]
        self.operators = Operators(self)
        self._end_s = self.now_ns / 1e9 + seconds
        self._injector = Injector(self.operators.handlers, self.tell)

    # -- for all modules of the run

    @property
    def now_ns(self) -> int:
        """The simulated time."""
        return self.cluster.time.now_ns

    @property
    def left_s(self) -> float:
        """The remaining seconds of the run, without the heal phase."""
        return self._end_s - self.now_ns / 1e9

    def later(self, delay_s: float, callback: Callable[[], None]) -> SimTimer:
        """Call back after this many simulated seconds."""
        return self.cluster.time.call_later(delay_s, callback)

    def latency_s(self) -> float:
        """Return how long a message between client and node takes."""
        return self._random.uniform(0.0001, 0.003)

    def choose_node(self, random: random.Random) -> ObservedNode:
        """Return the node that a client asks: usually the leader that it knows."""
        leader = self.cluster.known_leader
        if leader is not None and random.random() < 0.5:
            return self.cluster.nodes[leader]
        return random.choice([node for node in self.cluster.nodes.values() if not node.is_gone])

    def new_value(self) -> bytes:
        """Return a value that no other write has. It identifies the write in the history of all changes,
        which is never compacted here.
        """
        self._values += 1
        return b"v%d" % self._values

    def wrote(self, client: int, key: bytes, revision: int) -> None:
        """A client learns that its write of a key was done, and its revision."""
        self.session_reads.wrote(client, key, revision)
        self.views.shown(self.now_ns, revision)

    def tell(self, line: str) -> None:
        """Add a line to the trace."""
        told = f"{(self.now_ns - self._began_ns) / 1e6:12.3f} ms  {line}"
        self.run.trace.append(told)
        self._checksum.update(told.encode())

    def violated(self, invariant: str, what: str) -> None:
        """End the run because an invariant is violated."""
        raise Violation(invariant, what)

    def ended(self, event: Event) -> None:
        """A client's operation has ended."""
        self.run.events.append(event)
        self.tell(f"p{event.process} {event.f} {short(event.key)} {event.value!r} {event.outcome}")

    # -- called by the nodes

    def stored(self, node: ObservedNode, entries: Sequence[Entry], previous_term: int | None) -> None:
        """Entries have become durable in a node's log."""
        for entry in entries:
            content = bytes([entry.type]) + entry.data
            self._logs.stored(node.id, entry.index, entry.term, previous_term, content)
            previous_term = entry.term
            if entry.type is not EntryType.NORMAL:
                self.operators.resizing.reached(node, "stored")

    def leads(self, node: ObservedNode) -> None:
        """A node has become leader."""
        raft = node.driver.raw.raft
        self.tell(f"n{node.id} leads term {raft.term}")
        self._elections.leads(node.id, raft.term)
        self._leader_of[raft.term] = node.id
        self.leases.spare(node.id, self.now_ns, raft.raft_log.last_index())

        def term_at(index: int) -> int | None:
            """None if the entry is compacted or damaged. Then the state or other nodes have it."""
            known = index >= node.storage.first_index() and index not in node.storage.rotten
            return raft.raft_log.term(index) if known else None

        self._leaders.leads(node.id, raft.term, raft.raft_log.last_index(), term_at)
        self.operators.members.leads(node)

    def applied(
        self,
        node: ObservedNode,
        entries: Sequence[Entry],
        results: Sequence[EntryResult],
        conf_states: dict[int, ConfState],
    ) -> None:
        """A node has applied entries. They may have been applied before: in a replay, or because a full disk
        undid them.
        """
        if results:
            self.inside.applied(node, results[-1].index)
            self._note_serials(entries, results)
        if node.machine.revision > self.revision:
            self._history += _changes_after(node.tables, self.revision)
            self.revision = node.machine.revision
        self.compacted_revision = max(self.compacted_revision, node.machine.compacted_revision)
        for result in results:
            self._leaders.committed(result.index, result.term)
            if node.is_odd:
                node.is_odd = self._states.digest(result.index) != result.digest
            if not node.is_odd:
                self._states.applied(node.id, result.index, result.term, result.digest)
        for index, state in conf_states.items():
            voters = (tuple(sorted(state.voters)), tuple(sorted(state.voters_outgoing)))
            self.tell(f"n{node.id} goes by {voters} from entry {index} on")
            self._configurations.applied(node.id, index, voters)
            self.operators.members.applied()
            self.operators.resizing.reached(node, "applied")
        self._commits.saw(node.id, node.epoch, node.driver.committed_index)
        for holder in self._holders:
            if holder.lease and node.lease_has_ended(holder.lease):
                leader = self._leader_of.get(results[0].term, 0)
                is_alone = len(node.driver.applied.members) == 1
                self.leases.ended(holder.lease, self.now_ns, leader, results[0].index, is_alone=is_alone)

    def confirmed(self, node: ObservedNode, age_ns: int, waited_ns: int, max_staleness_ms: int) -> None:
        """A node is about to answer a read with a bound. By its own clock, its state includes everything up
        to `age_ns` ago. The bound counts from the read's arrival, `waited_ns` ago.
        """
        if age_ns - waited_ns > max_staleness_ms * 1_000_000:
            what = f"node {node.id} confirms a read with an age of {(age_ns - waited_ns) / 1e6:.1f} ms"
            self.violated("views", f"{what}; at most {max_staleness_ms} ms were allowed")
        floor = self.views.floor(self.now_ns - int(age_ns * (1 + 2 * DRIFT_MAX)))
        if node.machine.revision < floor:
            self.violated(
                "views",
                f"node {node.id} shows revision {node.machine.revision}, which is more than "
                f"{age_ns / 1e6:.1f} ms old: clients had seen {floor} by then",
            )

    def _note_serials(self, entries: Sequence[Entry], results: Sequence[EntryResult]) -> None:
        """Check the entries that no node had applied before, above all their effects on sessions."""
        for entry, result in zip(entries, results, strict=False):  # large answers end a transaction early
            if entry.index <= self._serials_to or entry.type is not EntryType.NORMAL or not entry.data:
                continue
            self._serials_to = entry.index
            for item, outcome in zip(_envelope.decode(entry.data).items, result.items, strict=True):
                self.long_keys.applied(item)
                if isinstance(item, Batch) and isinstance(outcome, BatchResult):
                    self._note_batch(CommandBatch.FromString(item.raw), outcome, entry.index)
                elif isinstance(item, Cancel) and isinstance(outcome, Cancelled) and outcome.answer is None:
                    self._serials.given_up(item.session, item.serial, entry.index)

    def _note_batch(self, batch: CommandBatch, result: BatchResult, index: int) -> None:
        if not batch.HasField("session"):
            return
        session = SessionId(batch.session.index, batch.session.nonce)
        for serial in batch.given_up:
            self._serials.given_up(session, serial, index)
        for serial, revision in zip(result.serials, result.revisions, strict=True):
            self._serials.answered(session, serial, revision, index)
        for answer in result.answers:
            if answer.fault is None:
                self._serials.answered(session, answer.serial, answer.revision, index)
            elif answer.fault.code is Code.WINDOW and answer.serial == batch.commands[0].serial:
                self._serials.held_back(session, answer.serial, batch.floor, index)

    def correct_digest(self, node: ObservedNode) -> bool:
        """Give a node the digest that others have, if that is known."""
        digest = self._states.digest(node.machine.applied_index)
        if digest is not None:
            node.machine.digest, node.is_odd = digest, False
            node.save_digest()
        return digest is not None

    def adopted(self, node: ObservedNode) -> None:
        """A node has changed to another state."""
        digest = self._states.digest(node.machine.applied_index)
        if digest not in (None, node.machine.digest):
            raise Violation("state_machine_safety", f"node {node.id} changes to a state with another digest")
        node.is_odd = node.is_odd and digest is None

    def halted(self, node: ObservedNode, error: BaseException) -> None:
        """A node has halted."""
        self.tell(f"n{node.id} halts: {error}")
        if isinstance(error, InjectedDiskError):
            self.operators.restart_later(node, 0.5)
        elif not (isinstance(error, FailedPreconditionError) and self.has_left(node)):
            self.run.broke = not isinstance(error, InvariantError)
            raise Violation("halted", f"node {node.id}: {error!r}") from error

    def has_left(self, node: ObservedNode) -> bool:
        """Whether a node was removed, or replaced by a new incarnation, as far as any node knows."""
        newest = max(self.cluster.nodes.values(), key=lambda other: other.driver.applied_index)
        members = {member.id: member.incarnation for member in newest.driver.applied.members}
        return members.get(node.id, 0) != node.incarnation

    # -- the run

    def go(self) -> Run:
        """Run the simulation to its end."""
        run = self.run
        try:
            with (
                mock.patch.object(machine_batch, "SESSION_BYTES_MAX", SESSION_BYTES_MAX),
                mock.patch.object(wiped_peers, "SILENT_NS", SILENT_NS),
                self.programs.in_this_world(),
                self.cluster.loop.running(),
            ):
                self._prepare()
                self._fault_phase()
                self._heal()
                self._lasting_phase()
                self._judge()
                if self.distances != SIDE_BY_SIDE:
                    self._check_expiries()
        except Violation as violation:
            self.tell(f"VIOLATION {violation}")
            run.violation = str(violation)
        except NotWithinError as error:
            run.violation = f"convergence: {error}: {self.operators.describe()}"
            self.tell(f"VIOLATION {run.violation}")
        except Exception as error:  # noqa: BLE001 - not swallowed: it is the result of the run
            where = traceback.extract_tb(error.__traceback__)[-1]
            run.violation = f"exception: {error!r} at {where.name}, line {where.lineno}"
            run.broke = not isinstance(error, InvariantError)
            self.tell(f"VIOLATION {run.violation}\n{traceback.format_exc()}")
        run.operations = len(run.events)
        run.ended_s = (self.now_ns - self._began_ns) / 1e9
        least = OPERATIONS_PER_S_MIN * run.seconds + self._probed
        if not run.violation and run.seconds >= WHOLE_S and run.operations < least:
            run.violation = f"availability: {run.operations} operations ended, at least {least:.0f} must"
        run.installed, run.skipped = self._injector.installed, self._injector.skipped
        run.digest = f"{self._checksum.intdigest():016x}"
        return run

    def _prepare(self) -> None:
        """Write the permanent keys."""
        batch = CommandBatch()
        for serial, key in enumerate(BALLAST, 1):
            put = batch.commands.add(serial=serial).put
            put.key, put.value = key, BALLAST_VALUE
        outcomes = self.cluster.submit(self.cluster.elect().id, batch)
        self.cluster.run_until(lambda: outcomes)
        written = outcomes[0]
        if not isinstance(written, Executed):
            raise Violation("convergence", f"a write is refused before the first fault: {written}")
        self.ballast_index = written.index

    def _fault_phase(self) -> None:
        self._began_ns = self.now_ns
        self.tell("from here on, there are faults")
        for fault in [fault for fault in self.run.faults if fault.kind not in LASTING]:
            self.later(fault.at_s, lambda fault=fault: None if self.healing else self._injector.inject(fault))
        for client in self._clients:
            client.start()
        for holder in self._holders:
            holder.start()
        self.programs.start()
        self.long_keys.start()
        if is_busy(self.seed):
            write_bulk(self)
        self.cluster.run_for(self.run.seconds)

    def _lasting_phase(self) -> None:
        before = len(self.run.events)
        for fault in self.run.faults:
            if fault.kind in LASTING:
                self.operators.disks.run_lasting(fault, self._injector.inject)
                self._heal()
        self._probed = len(self.run.events) - before

    def _heal(self) -> None:
        began_ns = self.now_ns
        self.healing = True
        self.tell("heal")
        self.operators.heal()
        try:
            self.cluster.run_until(self._has_converged, HEAL_S_MAX)
        except NotWithinError as error:
            raise Violation("convergence", f"{error}: {self.operators.describe()}") from error
        self.run.heal_s = (self.now_ns - began_ns) / 1e9
        self.programs.try_all()

    def _has_converged(self) -> bool:
        if self.programs.busy or self.long_keys.is_busy or any(client.busy for client in self._clients):
            return False
        if not self.operators.members.idle:
            return False
        leader = self.cluster.leader()
        if leader is None:
            return False
        ahead = leader.driver.raw.raft.raft_log.last_index()
        return all(
            node.driver.applied_index == ahead
            and node.driver.applied.birth is not None
            and node.driver.applied.machine_version == MACHINE_VERSION
            and not node.driver.health.why_not_read()
            and not node.driver.stalls.why_stuck
            and not node.is_odd
            and not missing(node)
            for node in self.operators.expected(leader)
        )

    def _judge(self) -> None:
        leader = self.cluster.elect()
        process = 1_000
        for node in self.operators.expected(leader):
            for key in self.long_keys.known:
                self._last_read(node, key, process)
            process += 1
        self._states_agree(self.operators.expected(leader))
        changes = self._changes(leader)
        written = [value for _, _, value in changes if value is not None]
        values = [
            (event, event.value if isinstance(event.value, bytes) else event.value[1])
            for event in self.run.events
            if event.f != "read" and event.value is not None
        ]
        check_exactly_once(
            [value for value in written if value != BALLAST_VALUE],
            {value for event, value in values if event.outcome == "ok"},
            {value for event, value in values if event.outcome in ("never", "fail")},
        )
        self.session_reads.check(changes)
        self.views.check(changes)
        check_atomicity(changes, self.programs.transactions)
        self._check_watch(leader)
        self._check_linearizability()

    def _check_expiries(self) -> None:
        """Wait until the holders' leases have ended. Nobody has renewed them since the heal began."""

        def have_ended() -> bool:
            nodes = self.operators.expected(self.cluster.elect())
            leases = [holder.lease for holder in self._holders]
            return all(Reader(node.tables).lease(lease, 0) is None for node in nodes for lease in leases)

        try:
            self.cluster.run_until(have_ended, EXPIRY_S_MAX)
        except NotWithinError as error:
            raise Violation("leases", f"a lease that nobody renews does not end: {error}") from error

    def _check_watch(self, leader: ObservedNode) -> None:
        """Wait until the library's watch has delivered all changes, and compare. There are no more writes."""
        told, last = self.programs.told, leader.machine.revision
        with suppress(NotWithinError):
            self.cluster.run_until(
                lambda: bool(told[-1].events) and told[-1].events[-1][0] >= last, WATCH_S_MAX
            )
        changes = self._changes(leader)
        for at, watched in enumerate(told):
            from_there = [change for change in changes if change[0] >= watched.start]
            if at < len(told) - 1:  # it ended because the next change was compacted
                from_there = from_there[: len(watched.events)]
            check_watch(f"watch {at} of the library", from_there, watched.events)

    def _last_read(self, node: ObservedNode, key: bytes, process: int) -> None:
        invoke_ns = self.now_ns
        outcomes: list[int | Rejected] = []
        node.driver.read(5_000_000_000, outcomes.append)
        self.cluster.run_until(lambda: outcomes, 6)
        if isinstance(outcomes[0], Rejected):
            raise Violation(
                "convergence", f"node {node.id} refuses a read after all faults have ended: {outcomes[0]}"
            )
        pair = Reader(node.tables).get(key)
        value = None if pair is None else pair.value
        self.ended(Event(process, "read", key, value, invoke_ns, self.now_ns, "ok"))

    def _states_agree(self, nodes: Sequence[ObservedNode]) -> None:
        found = {(node.driver.applied_index, node.machine.digest) for node in nodes}
        if len({index for index, _ in found}) == 1 and len(found) > 1:
            raise Violation("state_machine_safety", f"states differ at the end: {sorted(found)}")

    def _changes(self, node: ObservedNode) -> list[Change]:
        """Return all changes that a node's state ever had. It has deleted some of them after compactions."""
        compacted = node.machine.compacted_revision
        deleted = [change for change in self._history if change[0] <= compacted]
        return deleted + _changes_after(node.tables, compacted)

    def _check_linearizability(self) -> None:
        """Judge the clients' operations."""
        self.run.unknown = check_linearizability(operations(self.run.events))


def _changes_after(tables: MemoryTables, revision: int) -> list[Change]:
    """Return a state's changes after a revision, in their order."""
    found = []
    for row_key, row in tables.scan(Table.CHANGES, change_key(revision + 1, 0)):
        change = read_change(row_key, row)
        if change.kind is not ChangeKind.NOTHING:
            value = change.value if change.kind is ChangeKind.PUT else None
            found.append((int.from_bytes(row_key[:8], "big"), change.key, value))
    return found
