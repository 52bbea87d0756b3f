"""Breaks and heals nodes, networks, disks and clocks."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.client_faults import ClientFaults
from chaos.sim.run.clients import read_burst, write_burst
from chaos.sim.run.disk_faults import DiskFaults
from chaos.sim.run.faults import SHAPES, Fault, cuts
from chaos.sim.run.member_faults import VOTERS_MIN, MemberFaults
from chaos.sim.run.observed import ObservedNode
from chaos.sim.run.resizing import Resizing
from chaos.sim.run.state_faults import StateFaults
from raftstate.errors import FailedPreconditionError
from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.raft.types import Message, MessageType

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

DRIFT_MAX = 0.02
"""How much faster or slower a clock may run. This is far more than real clocks deviate."""
AWAY_S = 0.6
"""How long a node is away that will miss some entries, but find them in the others' logs."""
HANDOVER_S = 3.0
"""How long the target of a leadership transfer is away: several times what a leader waits for it."""
HANG_MS = 900.0
"""A log write that takes this long outlasts every election timeout."""
CROWD, CROWD_NS = 400, 10_000_000
"""More messages in this time than the core can have under way to a node: 256 appends and some others."""
SLOW_LINK_S = (0.08, 0.2)
"""Close to the time after which a node repeats an unanswered question, but too short to cause an election."""
INSTALL_MS = 700.0
"""Duration of each of the two writes of a slow install."""
STUCK_MS = 5_000.0
"""A leader with a write that takes this long should have lost its leadership."""


class Operators:
    """Runs all faults, and ends them with `heal`."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = random.Random(f"{sim.seed}/operators")
        self.lost: int | None = None
        """The one node that has lost acknowledged data, until it has caught up. The cluster only promises to
        survive one.
        """
        self._loss = self._duplicates = self._delays = 0.0
        self._delay_s = 0.05
        self._slow_links: set[int] = set()
        self._crowds: dict[tuple[int, int], tuple[int, int]] = {}
        """(from, to) -> the current period of `CROWD_NS`, and the number of messages sent in it."""
        self._without_heirs: set[int] = set()
        """Leaders whose transfer requests are lost."""
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "crash": self._crash,
            "crash-all": self._crash_all,
            "crash-busy": self._crash_busy,
            "pause": self._pause,
            "pause-all": self._pause_all,
            "partition": self._partition,
            "stale-leader": self._isolate_busy_leader,
            "loss": self._lose,
            "duplicate": self._duplicate,
            "delay": self._delay,
            "slow-link": self._slow_link,
            "slow-disk": lambda fault: self._slow_disk(fault, 5 + 40 * fault.size),
            "hung-disk": self._hang_disk,
            "disk-error": self._disk_error,
            "disk-full": self._disk_full,
            "rot": self._rot,
            "rot-unsent": self._rot_unsent,
            "bad-snapshots": self._spoil_snapshots,
            "crash-install": self._crash_at_install,
            "slow-install": self._slow_install,
            "clock-drift": self._drift,
            "wall-jump": self._jump,
            "transfer": self._transfer,
            "rivals": self._set_rivals,
        }
        self.members = MemberFaults(self)
        self.states = StateFaults(self)
        self.client_faults = ClientFaults(self)
        self.resizing = Resizing(self)
        self.disks = DiskFaults(self)
        for part in (self.members, self.states, self.client_faults, self.resizing, self.disks):
            self.handlers |= part.handlers

    def describe(self) -> str:
        """Return the state of each node as text."""
        return "; ".join(_describe(node) for node in self.nodes())

    def expected(self, leader: ObservedNode) -> list[ObservedNode]:
        """Return the nodes that must agree in the end: all members that were started."""
        members = {member.id: member.incarnation for member in leader.driver.applied.members}
        return [node for node in self.nodes() if members.get(node.id) == node.incarnation]

    def nodes(self) -> list[ObservedNode]:
        """Return all nodes that ever existed, except those whose data are gone."""
        return list(self.sim.cluster.nodes.values())

    def running(self) -> list[ObservedNode]:
        """Return the nodes whose process runs, including paused ones."""
        return [node for node in self.nodes() if node.running]

    def pick(self, fault: Fault, nodes: list[ObservedNode]) -> ObservedNode | None:
        """Return the node that a fault selects; None: there are none."""
        return nodes[int(fault.pick * len(nodes)) % len(nodes)] if nodes else None

    # -- processes

    def _crash(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        self.sim.cluster.crash(node.id)
        self.restart_later(node, fault.for_s)
        return f"n{node.id}"

    def _crash_all(self, fault: Fault) -> str | None:
        for node in self.running():
            self.sim.cluster.crash(node.id)
            self.restart_later(node, fault.for_s * (0.5 + self.random.random()))
        return "all"

    def later(self, after_s: float, follow_up: Callable[[], None]) -> None:
        """Call `follow_up` after a while, unless `heal` has ended all faults by then."""
        self.sim.later(after_s, lambda: None if self.sim.healing else follow_up())

    def crash_cold(self, node: ObservedNode, apply_s: float, after_s: float) -> None:
        """Crash a node whose checkpoints have stalled, and restart it after a while. It replays slowly.

        Args:
            node: the node.
            apply_s: how long each step of the replay may take.
            after_s: when it restarts.
        """
        node.checkpoints_stall = False
        if node.running:
            node.cold_apply_s = apply_s
            self.sim.cluster.crash(node.id)
            self.restart_later(node, after_s)

    def restart_later(self, node: ObservedNode, after_s: float) -> None:
        """Restart a stopped or halted node after a while, unless something else does so earlier."""
        epoch = node.epoch
        self.sim.later(after_s, lambda: self._restart(node) if node.epoch in (epoch, epoch + 1) else None)

    def _restart(self, node: ObservedNode) -> None:
        if node.running or node.is_gone or self.sim.cluster.nodes.get(node.id) is not node:
            return
        if node.alive:
            self.sim.cluster.crash(node.id)
        node.failures.clear()
        try:
            node.start()
        except FailedPreconditionError as refused:
            node.crash()
            if not self.sim.has_left(node):
                self.sim.violated("halted", f"node {node.id} does not start: {refused}")
            node.is_gone = True
            self.sim.tell(f"n{node.id} does not start: {refused}")
        else:
            self.sim.tell(f"n{node.id} starts")

    def _pause(self, fault: Fault) -> str | None:
        node = self.pick(fault, [node for node in self.running() if not node.paused])
        if node is None:
            return None
        node.pause()
        epoch = node.epoch
        self.sim.later(fault.for_s, lambda: node.resume() if node.epoch == epoch and node.paused else None)
        return f"n{node.id}"

    def _pause_all(self, fault: Fault) -> str | None:
        """The machine of all nodes pauses. Then the nodes resume one after the other."""
        for node in self.running():
            if not node.paused:
                node.pause()
                epoch = node.epoch
                self.sim.later(
                    1.0 + fault.for_s + 0.005 * self.random.random(),
                    lambda node=node, epoch=epoch: (  # type: ignore[misc]
                        node.resume() if node.epoch == epoch and node.paused else None
                    ),
                )
        return "all"

    def _crash_busy(self, fault: Fault) -> str | None:
        """The leader crashes just after all nodes were given many writes."""
        leader = self.sim.cluster.leader()
        if leader is None:
            return None
        for node in self.running():
            write_burst(self.sim, node, 12, 0.0005)

        def crash() -> None:
            if leader.running:
                self.sim.cluster.crash(leader.id)
                self.restart_later(leader, fault.for_s)

        self.later(0.012 * fault.size, crash)
        return f"n{leader.id}"

    # -- network

    def _isolate_busy_leader(self, fault: Fault) -> str | None:
        """The leader is cut off with many writes that no other node gets, and is asked for reads."""
        cluster = self.sim.cluster
        leader = cluster.leader()
        if leader is None:
            return None
        cut = {pair for id in cluster.ids if id != leader.id for pair in ((leader.id, id), (id, leader.id))}
        cluster.cut |= cut
        self.sim.later(fault.for_s, lambda: cluster.cut.difference_update(cut))
        write_burst(self.sim, leader, 40, 0.002)
        read_burst(self.sim, leader, 40, 0.05)
        return f"n{leader.id}"

    def _partition(self, fault: Fault) -> str | None:
        cluster = self.sim.cluster
        shape = SHAPES[int(fault.size * len(SHAPES)) % len(SHAPES)]
        cut = cuts(shape, cluster.ids, fault.pick, cluster.known_leader)
        cluster.cut |= cut
        self.sim.later(fault.for_s, lambda: cluster.cut.difference_update(cut))
        return f"{shape}, {sorted(cut)}"

    def _tamper(self, sender: int, to: int, body: PeerBody) -> list[float]:
        drawn = self.sim.cluster.random
        delay_s = drawn.uniform(0.0001, 0.002)
        if not isinstance(body, Message):
            return [delay_s]
        if body.type is MessageType.TIMEOUT_NOW and self._finds_no_heir(sender):
            return []
        if self._is_crowded(sender, to):
            return []
        if to in self._slow_links:
            return [drawn.uniform(*SLOW_LINK_S)]
        if drawn.random() < self._loss:
            return []
        if drawn.random() < self._delays:
            delay_s += drawn.expovariate(1 / self._delay_s)
        if drawn.random() < self._duplicates:
            return [delay_s, delay_s + drawn.expovariate(1 / 0.05)]
        return [delay_s]

    def _is_crowded(self, sender: int, to: int) -> bool:
        """Whether a node was just sent more than a connection can hold, so that the rest is dropped.

        Appends that arrive out of order are rejected, and all sent again. The product's connections keep the
        order. Here, without a limit, the number of messages could grow for ever.
        """
        window, count = self._crowds.get((sender, to), (0, 0))
        present = self.sim.now_ns // CROWD_NS
        count = count + 1 if window == present else 1
        self._crowds[sender, to] = present, count
        return count > CROWD

    def _finds_no_heir(self, leader: int) -> bool:
        """Whether a leader's transfer requests are lost. This does not apply if it hands over because it
        can't answer reads.
        """
        return leader in self._without_heirs and self.sim.cluster.nodes[leader].driver.health.may_lead

    def _set_tampering(self) -> None:
        tampers = self._loss or self._duplicates or self._delays or self._slow_links or self._without_heirs
        self.sim.cluster.tamper = self._tamper if tampers else None

    def _for_a_while(self, name: str, value: float, seconds: float) -> None:
        setattr(self, name, value)
        self._set_tampering()

        def end() -> None:
            setattr(self, name, 0.0)
            self._set_tampering()

        self.sim.later(seconds, end)

    def _lose(self, fault: Fault) -> str | None:
        self._for_a_while("_loss", 0.02 + 0.3 * fault.size, fault.for_s)
        return f"{self._loss:.0%} of messages"

    def _duplicate(self, fault: Fault) -> str | None:
        self._for_a_while("_duplicates", 0.05 + 0.3 * fault.size, fault.for_s)
        return f"{self._duplicates:.0%} of messages"

    def _delay(self, fault: Fault) -> str | None:
        self._delay_s = 0.25 if fault.size > 0.8 else 0.05
        self._for_a_while("_delays", 0.1 + 0.6 * fault.size, fault.for_s)
        return f"{self._delays:.0%} of messages, which arrive out of order"

    def _slow_link(self, fault: Fault) -> str | None:
        """Messages to one node are slow and arrive out of order, while its answers arrive in time. Meanwhile
        it is asked for reads.
        """
        node = self.pick(fault, self.running())
        if node is None:
            return None
        self._slow_links.add(node.id)
        self._set_tampering()

        def end() -> None:
            self._slow_links.discard(node.id)
            self._set_tampering()

        read_burst(self.sim, node, 40, 0.05)
        self.later(fault.for_s, end)
        return f"to n{node.id}"

    # -- disks

    def _slow_disk(self, fault: Fault, delay_ms: float) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.disk_delay_ms = delay_ms
        self.sim.later(fault.for_s, lambda: setattr(node, "disk_delay_ms", 1.0))
        return f"n{node.id}, about {delay_ms:.0f} ms a write"

    def _hang_disk(self, fault: Fault) -> str | None:
        """A log write outlasts an election timeout. Or several writes of the leader do, and its requests to
        take over are lost.
        """
        leader = self.sim.cluster.leader()
        if fault.size < 0.5 or leader is None:
            return self._slow_disk(fault, HANG_MS)
        leader.disk_delay_ms = STUCK_MS
        self._without_heirs.add(leader.id)
        self._set_tampering()

        def end() -> None:
            leader.disk_delay_ms = 1.0
            self._without_heirs.discard(leader.id)
            self._set_tampering()

        self.later(fault.for_s + STUCK_MS / 1e3, end)
        return f"n{leader.id}, whose requests to take over are lost"

    def _disk_error(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.disk_fails = True
        return f"n{node.id}"

    def _disk_full(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.disk_is_full = True
        self.sim.later(fault.for_s, lambda: setattr(node, "disk_is_full", False))
        return f"n{node.id}"

    def _spoil_snapshots(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.damage_snapshots = True
        self.sim.later(fault.for_s, lambda: setattr(node, "damage_snapshots", False))
        return f"n{node.id} makes damaged ones"

    def _crash_at_install(self, fault: Fault) -> str | None:
        """A node crashes in the middle of its next install, and is away long enough to need one."""
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.crashes_at_install = lambda: self.sim.cluster.crash(node.id) or self.restart_later(node, 0.3)
        self.sim.cluster.crash(node.id)
        self.restart_later(node, 1.0 + fault.for_s)
        return f"n{node.id}, which will crash again while it installs a snapshot"

    def _slow_install(self, fault: Fault) -> str | None:
        """A node that needs a snapshot installs it slowly. Meanwhile another leader offers it one, too."""
        leader = self.sim.cluster.leader()
        if leader is None:
            return None
        node = self.pick(fault, [node for node in self.running() if node is not leader])
        if node is None:
            return None
        self.sim.cluster.crash(node.id)
        write_burst(self.sim, leader, 30, 0.03)

        def begin() -> None:
            node.disk_delay_ms = INSTALL_MS
            self._restart(node)

        def move() -> None:
            if leader.running and not leader.paused:
                leader.driver.transfer_leader(0)

        self.restart_later(node, 2.0)
        self.later(1.5, begin)
        self.later(1.5 + INSTALL_MS / 1e3, move)
        self.later(5.0, lambda: setattr(node, "disk_delay_ms", 1.0))
        return f"n{node.id}"

    def may_lose(self) -> bool:
        """Whether a node may lose acknowledged data now: the others have all of it, and can do without the
        node.
        """
        return len(self.voters()) >= VOTERS_MIN and not self.resizing.is_under_way and self.has_all_copies()

    def has_all_copies(self) -> bool:
        """Whether there is a leader, and every node has recovered the data that it has lost."""
        leader = self.sim.cluster.leader()
        if leader is None or not self.states.are_sound():
            return False
        if self.lost is not None:
            before = self.sim.cluster.nodes[self.lost]
            recovered = (
                before.running
                and not before.storage.rotten
                and before in self.expected(leader)
                and before.id in self.voters()
                and before.driver.applied_index >= leader.driver.applied_index - 5
            )
            if not recovered:
                return False
            self.lost = None
        return True

    def _rot(self, fault: Fault) -> str | None:
        leader = self.sim.cluster.leader()
        node = leader if self.random.random() < 0.3 else self.pick(fault, self.running())
        if node is None or not self.may_lose():
            return None
        first, last = node.storage.first_index(), node.storage.last_index()
        if last < first:
            return None
        index = last - int((1 - fault.size) * min(last - first, 40))
        self.lost = node.id
        node.storage.rotten.add(index)
        if self.random.random() < 0.5:
            self.sim.cluster.crash(node.id)
            self.restart_later(node, fault.for_s)
        return f"entry {index} of n{node.id}"

    def _rot_unsent(self, fault: Fault) -> str | None:
        """While a node is away, entries that it will need are damaged in the leader's log."""
        leader = self.sim.cluster.leader()
        if leader is None or not self.may_lose():
            return None
        away = self.pick(fault, [node for node in self.running() if node is not leader])
        if away is None:
            return None
        first = away.storage.last_index() + 1
        self.sim.cluster.crash(away.id)
        self.restart_later(away, AWAY_S)

        def rot() -> None:
            held = leader.storage
            if leader.running and self.may_lose() and held.first_index() <= first <= held.last_index():
                self.lost = leader.id
                held.rotten.add(first)

        self.later(AWAY_S / 2, rot)
        return f"entry {first} of n{leader.id}, which n{away.id} lacks"

    # -- clocks

    def _drift(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None:
            return None
        node.set_clock_rate(1 + DRIFT_MAX * (2 * fault.size - 1))
        return f"n{node.id} runs at {node.clock_rate:.4f}"

    def _jump(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.nodes())
        if node is None:
            return None
        by_s = (fault.size - 0.5) * 7_200
        node.wall_offset_ns += int(by_s * 1e9)
        return f"n{node.id} by {by_s:.0f} s"

    # -- leadership and membership

    def _transfer(self, fault: Fault) -> str | None:
        node = self.pick(fault, self.running())
        if node is None or node.paused:
            return None
        cluster = self.sim.cluster
        heirs = [
            each for each in self.voters() if each != cluster.known_leader and cluster.nodes[each].running
        ]
        crashes = fault.size >= 0.5 and bool(heirs)
        target = self.random.choice(heirs if crashes else cluster.ids)
        node.driver.transfer_leader(target)
        if not crashes:
            return f"n{node.id} asks for n{target}"
        cluster.crash(target)
        self.restart_later(cluster.nodes[target], HANDOVER_S)
        return f"n{node.id} asks for n{target}, which crashes"

    def _set_rivals(self, _fault: Fault) -> str | None:
        """Leave the cluster without a leader, and let two nodes start an election at the same moment."""
        leader, ids = self.sim.cluster.leader(), self.voters()
        voters = [node for node in self.running() if node.id in ids and not node.paused]
        if leader is None or len(voters) < VOTERS_MIN:
            return None
        leader.driver.raw.step_down()
        for node in voters:
            node.driver.raw.forget_leader()
        rivals = self.random.sample(voters, 2)
        for node in rivals:
            node.driver.raw.campaign()
        for node in voters:
            node.driver.turn()
        return " and ".join(f"n{node.id}" for node in rivals)

    def voters(self) -> tuple[int, ...]:
        """Return the voters as the leader knows them; empty: there is no leader."""
        leader = self.sim.cluster.leader()
        return () if leader is None else leader.driver.applied.conf_state.voters

    # -- healing

    def heal(self) -> None:
        """End all faults, and start all stopped nodes."""
        cluster = self.sim.cluster
        cluster.cut.clear()
        self.members.heal()
        self.disks.heal()
        self._loss = self._duplicates = self._delays = 0.0
        self._slow_links.clear()
        self._without_heirs.clear()
        self._set_tampering()
        for node in self.nodes():
            node.disk_delay_ms, node.disk_is_full, node.disk_fails = 1.0, False, False
            node.damage_snapshots = node.checkpoints_stall = False
            node.crashes_at_install = None
            node.set_clock_rate(1.0)
            if node.paused:
                node.resume()
            if node.running and not node.is_upgraded:
                cluster.crash(node.id)
            if not node.running and not node.is_gone:
                self._restart(node)
            if node.running:
                node.scrub.begin_now()
                self.client_faults.heal(node)
            self._set_right(node)

    def _set_right(self, node: ObservedNode) -> None:
        """Correct a node's wrong digest if nobody has noticed it yet. Until then the node gives no snapshots,
        and too many others may need one before they can tell that it is wrong.
        """
        if not node.is_odd or node.integrity.quarantined:
            return
        if not (node.running and self.sim.correct_digest(node)):
            self.sim.later(0.1, lambda: self._set_right(node))


def _describe(node: ObservedNode) -> str:
    raft = node.driver.raw.raft
    return (
        f"n{node.id} {'runs' if node.running else 'is down'}, {raft.state.name.lower()} of term {raft.term}, "
        f"log {node.storage.first_index()}-{node.storage.last_index()}, applied {node.driver.applied_index}"
    )
