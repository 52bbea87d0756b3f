"""Simulated clients. They write in sessions, retry, give up and cancel, read from any node, and hold leases.

They bypass the gRPC services and `raftstate.server.node.local_service`: each request goes to a node's driver,
and its answer may get lost. They do by themselves what a client library has to do for "exactly once": use one
serial for all copies of a write, believe a refusal only if all copies were refused, and cancel a given-up
write or declare it given up.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.events import BURST_PROCESS, Event, how_it_ended
from chaos.sim.run.slots import ATTEMPT_S, DEADLINE_S, SLEEPY_ATTEMPT_S, Slot
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.server.machine.types import (
    Batch,
    BatchResult,
    Cancel,
    Cancelled,
    Item,
    Register,
    Registered,
    SessionId,
)
from raftstate.server.node.consensus.flow.request import BULK_WORK
from raftstate.server.node.peers.messages import Executed, Outcome, Rejected

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.simulation import Simulation

LEASE_TTL_MS = 2_000
SLEEPY_TTL_MS = 10_000
"""Time to live of the session of a client whose machine sleeps."""
REPLY_LOST = 0.01
"""Share of answers that are lost without a fault."""


def write_burst(sim: Simulation, node: ObservedNode, count: int, every_s: float, operations: int = 0) -> None:
    """Send many writes without sessions to a node, one after the other. Each has a key of its own, so only
    whether and how often it was done is checked.

    Args:
        sim: the simulation.
        node: the node.
        count: number of writes.
        every_s: time between two writes.
        operations: how many more operations each write counts for, as if it were a large batch. It then
            also puts enough other keys for followers to report it.
    """

    def write() -> None:
        value, invoke_ns = sim.new_value(), sim.now_ns
        command = Command(serial=1)
        command.put.key, command.put.value = b"burst/" + value, value

        def answer(outcome: Outcome) -> None:
            ended = how_it_ended(outcome)
            end_ns = None if ended == "info" else sim.now_ns
            sim.ended(Event(BURST_PROCESS, "write", command.put.key, value, invoke_ns, end_ns, ended))

        if node.running:
            others = range(2, BULK_WORK + 1 if operations else 0)
            more = [
                Command(serial=serial, put={"key": b"bulk", "value": sim.new_value()}) for serial in others
            ]
            item = Batch(CommandBatch(commands=[command, *more]).SerializeToString())
            node.call(
                node.epoch, lambda: node.driver.submit(item, 1, 5_000_000_000, answer, None, operations)
            )

    for at in range(count):
        sim.later(at * every_s, write)


def read_burst(sim: Simulation, node: ObservedNode, count: int, every_s: float) -> None:
    """Send many linearizable reads to a node, one after the other. The arguments are those of `write_burst`.

    The reads have no key. Only what the state has applied is checked.
    """

    def read() -> None:
        needed = sim.inside.committed

        def confirmed(outcome: int | Rejected) -> None:
            if not isinstance(outcome, Rejected) and not node.driver.health.why_not_read():
                sim.inside.read(node, needed)

        if node.running:
            node.call(node.epoch, lambda: node.driver.read(2_000_000_000, confirmed))

    for at in range(count):
        sim.later(at * every_s, read)


class Client:
    """A session, with slots that write in it.

    Args:
        sim: the simulation.
        number: the number of the client, from 0.
        slots: number of concurrent operations.
        sleepy: whether it sleeps after the first attempt of each write, and misses the answer.
        impatient: whether it gives up early. Its first slot is sleepy instead.
    """

    def __init__(
        self, sim: Simulation, number: int, slots: int, *, sleepy: bool = False, impatient: bool = False
    ) -> None:
        self.sim = sim
        self.number = number
        self.sleepy = sleepy
        self.impatient = impatient
        self.random = random.Random(f"{sim.seed}/client/{number}")
        self.session: SessionId | None = None
        self.index = 0
        """The last entry whose result it has seen. Its later reads must include that entry."""
        self.last_read: dict[bytes, bytes | None] = {}
        self.given_up: set[int] = set()
        self._serial = 0
        self._registering: list[Callable[[], None]] = []
        # A serial that was given up is remembered as long as an earlier one is outstanding.
        self._slots = [
            Slot(self, number * 10 + slot, sleepy=sleepy or (impatient and slot == 0))
            for slot in range(slots)
        ]

    def start(self) -> None:
        """Start working."""
        for slot in self._slots:
            slot.next_later()

    @property
    def busy(self) -> bool:
        """Whether any operation is open."""
        return any(slot.open is not None for slot in self._slots)

    def next_serial(self) -> int:
        """Return an unused serial."""
        self._serial += 1
        return self._serial

    def batch(self, command: Command, session: SessionId) -> CommandBatch:
        """Return a batch of one command, with the serials that the session can forget."""
        waited_for = [slot.open.serial for slot in self._slots if slot.open is not None and slot.open.serial]
        floor = min(waited_for, default=self._serial + 1)
        self.given_up = {serial for serial in self.given_up if serial >= floor}
        batch = CommandBatch(floor=floor, given_up=sorted(self.given_up), commands=[command])
        batch.session.index, batch.session.nonce = session.index, session.nonce
        return batch

    def send(
        self,
        item: Item,
        answer: Callable[[Outcome], None],
        unanswered: Callable[[], None],
        *,
        asleep: bool = False,
    ) -> None:
        """Send an item to a node. Calls `answer` with the result, or `unanswered` if the client has waited
        long enough, but never both. `asleep`: the client hears nothing for a long time.
        """
        sim = self.sim
        node = sim.choose_node(self.random)
        timer = None
        over = False

        def give_up() -> None:
            nonlocal over
            if not over:
                over = True
                unanswered()

        def replied(outcome: Outcome) -> None:
            nonlocal over
            if not over:
                over = True
                if timer is not None:
                    timer.cancel()
                answer(outcome)

        def reply(outcome: Outcome) -> None:
            if not asleep and self.random.random() >= REPLY_LOST:
                sim.later(sim.latency_s(), lambda: replied(outcome))

        def arrive() -> None:
            if node.running:
                node.call(node.epoch, lambda: node.driver.submit(item, 1, 5_000_000_000, reply, self.number))

        timer = sim.later(self.random.uniform(*(SLEEPY_ATTEMPT_S if asleep else ATTEMPT_S)), give_up)
        sim.later(sim.latency_s(), arrive)

    # -- sessions

    def register(self, then: Callable[[], None]) -> None:
        """Open a session, however long it takes, and then call `then`."""
        self._registering.append(then)
        if len(self._registering) == 1:
            self._register()

    def _register(self) -> None:
        if self.sim.healing:
            self._registering.clear()
            return

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, Executed) and isinstance(outcome.result, Registered):
                self.session = outcome.result.session
                self.index = max(self.index, outcome.index)
                waiting, self._registering = self._registering, []
                for then in waiting:
                    then()
            else:
                self.sim.later(0.1, self._register)

        ttl_ms = SLEEPY_TTL_MS if self.sleepy else self.random.choice([10_000, 20_000, 600_000])
        self.send(Register(self.random.getrandbits(64), ttl_ms), answer, self._register)

    def session_ended(self, session: SessionId) -> None:
        """The session has ended: continue in a new one."""
        if self.session == session:
            self.session = None

    def saw(self, executed: Executed) -> None:
        """Record the result that later reads in this session must include."""
        self.index = max(self.index, executed.index)

    def cancel(self, session: SessionId, serial: int, done: Callable[[Cancelled | None], None]) -> None:
        """Cancel a serial definitely. `done` gets what the cluster knows of it; None: that is unknown."""
        until_ns = self.sim.now_ns + DEADLINE_S * 1e9

        def attempt() -> None:
            if self.sim.now_ns > until_ns:
                done(None)
                return
            self.send(Cancel(session, serial), answer, attempt)

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, Executed) and isinstance(outcome.result, Cancelled):
                self.saw(outcome)
                done(outcome.result)
            elif isinstance(outcome, Executed):
                self.session_ended(session)  # without a session nothing is known of its serials
                done(None)
            else:
                self.sim.later(0.05, attempt)

        attempt()


class LeaseHolder:
    """Holds a lease, renews it in time, and takes a new one if it is lost."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self._sim = sim
        self._client = Client(sim, 100 + number, 0)
        self._number = number
        self._ttl_ms = LEASE_TTL_MS + 200 * (number % 3)
        self.lease = 0

    def start(self) -> None:
        """Take a lease."""
        if self._sim.healing:
            return
        self._number += 1_000
        self.lease = self._number
        command = Command(serial=1)
        command.lease_grant.id, command.lease_grant.ttl_ms = self.lease, self._ttl_ms
        self._send(command)

    def _renew(self) -> None:
        if self._sim.healing:
            self._sim.leases.given_up(self.lease)
            return
        command = Command(serial=1)
        command.lease_renew.id = self.lease
        self._send(command)

    def _send(self, command: Command) -> None:
        sent_ns = self._sim.now_ns
        lease = self.lease

        def again() -> None:
            # Whatever the outcome: a repeated grant is refused, and then another id is used.
            self._sim.later(0.1, self._renew if command.HasField("lease_renew") else self.start)

        def answer(outcome: Outcome) -> None:
            result = outcome.result if isinstance(outcome, Executed) else None
            if isinstance(result, BatchResult) and result.answers and result.answers[0].lease is not None:
                self._sim.leases.renewed(lease, sent_ns, self._ttl_ms)
                self._sim.later(self._ttl_ms / 2_500, self._renew)
            elif isinstance(result, BatchResult):
                self._sim.leases.given_up(lease)
                self._sim.later(0.1, self.start)
            else:
                again()

        batch = CommandBatch(commands=[command])
        self._client.send(Batch(batch.SerializeToString()), answer, again)
