"""Slow and hung disks on any set of nodes.

A lasting fault runs for minutes, on a cluster that has healed from all other faults. So a majority is known
to work, and the run can demand progress meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from chaos.invariants.progress import ELECTIONS_MAX, WAIT_S_MAX, Progress
from chaos.sim.run.faults import Fault
from chaos.sim.run.probes import Probe
from chaos.sim.world.throttle import HUNG
from raftstate.server.node.files.applier import ANSWERS_BYTES_MAX

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.operators import Operators

WHOLE_DISK = ("log", "state", "pages")
PARTS = (("log", "state"), ("log", "state"), ("log",), ("state",), ("pages",), WHOLE_DISK)
"""What is slow. Most often it is every sync, while the state's pages are in memory."""
WRITE_S_MIN, WRITE_S_MAX = 0.1, 1.2
SETTLE_S = 3.0
"""Time for the last promotions and hand-overs after the heal, and for the probes' watches to begin."""
CHECK_S = 0.25


class DiskFaults:
    """Runs these faults, as a part of `Operators`. `pick` selects the parts, and `size` the delay."""

    def __init__(self, operators: Operators) -> None:
        self._operators = operators
        self._sim = operators.sim
        self._random = operators.random
        self._progress: Progress | None = None
        """What the lasting fault demands; None: it was skipped."""
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "throttle": self._throttle_briefly,
            "hung-minority": self._hang_minority,
            "remove-beside-hung": self._remove_beside_hung,
            "slow-some": self._slow_some,
            "slow-all": self._slow_all,
            "slow-survivors": self._slow_survivors,
        }

    def heal(self) -> None:
        """Make all disks fast again."""
        _throttle(self._operators.nodes(), WHOLE_DISK, 0.0)

    def run_lasting(self, fault: Fault, inject: Callable[[Fault], None]) -> None:
        """Run a lasting fault until its time is over and all calls are answered. The caller then heals it."""
        sim, cluster = self._sim, self._sim.cluster
        nodes = self._operators.expected(cluster.elect())
        # Some seeds end a transaction after each retry. No real node does, and slow disks couldn't keep up.
        cluster.answers_bytes_max = ANSWERS_BYTES_MAX
        for node in self._operators.running():
            node.applier.answers_bytes_max = ANSWERS_BYTES_MAX
        probes = [Probe(sim, node, nodes) for node in nodes]
        connecting = [sim.programs.spawn(probe.connect()) for probe in probes]
        cluster.run_until(lambda: all(task.done() for task in connecting))
        cluster.run_for(SETTLE_S)
        cluster.elect()
        inject(fault)
        progress, self._progress = self._progress, None
        if progress is None:
            return
        until_ns = sim.now_ns + int(fault.for_s * 1e9)
        working = [sim.programs.spawn(probe.work(progress, until_ns)) for probe in probes]
        while not all(task.done() for task in working):
            cluster.run_for(CHECK_S)
            progress.check(sim.now_ns, self._term())

    def _throttle_briefly(self, fault: Fault) -> str | None:
        """This one happens among the other faults, and may hit a majority. It demands no progress."""
        running = self._operators.running()
        if not running:
            return None
        nodes, parts = self._some(running), _parts(fault)
        self._operators.later(fault.for_s, lambda: _throttle(nodes, parts, 0.0))
        return _throttle(nodes, parts, self._random.choice((_write_s(fault), HUNG)))

    def _hang_minority(self, fault: Fault) -> str | None:
        minority, _ = self._split(with_leader=fault.size < 0.5)
        if not minority:
            return None
        self._progress = Progress(self._term())
        return _throttle(minority, _parts(fault), HUNG)

    def _remove_beside_hung(self, fault: Fault) -> str | None:
        """Try to remove a healthy voter. That must be refused if no working majority would be left."""
        minority, majority = self._split(with_leader=fault.size < 0.5)
        if not minority:
            return None
        leaving = self._random.choice(majority)

        def remove() -> None:
            if leaving.id in self._operators.voters():
                self._sim.tell(f"an operator asks to remove {self._operators.members.remove([leaving])}")

        self._sim.later(self._random.uniform(0, min(fault.for_s, 2 * WAIT_S_MAX)), remove)
        self._progress = Progress(self._term())
        return _throttle(minority, ("log", "state"), HUNG)

    def _slow_some(self, fault: Fault) -> str:
        return self._slow(self._some(self._operators.running()), fault)

    def _slow_all(self, fault: Fault) -> str:
        # No node is better than another. But the first slow write may be the leader's.
        return self._slow(self._operators.running(), fault, elections_max=1)

    def _slow_survivors(self, fault: Fault) -> str | None:
        minority, majority = self._split(with_leader=True)
        if not minority:
            return None
        slow = self._slow(self._some(majority), fault)
        for node in minority:
            self._sim.cluster.crash(node.id)
        return f"{slow}; down: {_names(minority)}"

    def _slow(self, nodes: Sequence[ObservedNode], fault: Fault, elections_max: int = ELECTIONS_MAX) -> str:
        self._progress = Progress(self._term(), _write_s(fault), elections_max)
        return _throttle(nodes, _parts(fault), _write_s(fault))

    def _some(self, nodes: Sequence[ObservedNode]) -> list[ObservedNode]:
        return self._random.sample(nodes, self._random.randint(1, len(nodes)))

    def _split(self, *, with_leader: bool) -> tuple[list[ObservedNode], list[ObservedNode]]:
        """Return as many voters as the cluster can do without, and the others."""
        cluster = self._sim.cluster
        leader = cluster.nodes[cluster.elect().id]
        voters = [cluster.nodes[id] for id in self._operators.voters() if id != leader.id]
        self._random.shuffle(voters)
        voters.insert(0 if with_leader else len(voters), leader)
        spare = (len(voters) - 1) // 2
        return voters[:spare], voters[spare:]

    def _term(self) -> int:
        return max(node.driver.raw.raft.term for node in self._operators.running())


def _parts(fault: Fault) -> Sequence[str]:
    return PARTS[int(fault.pick * len(PARTS)) % len(PARTS)]


def _write_s(fault: Fault) -> float:
    return WRITE_S_MIN + (WRITE_S_MAX - WRITE_S_MIN) * fault.size


def _throttle(nodes: Sequence[ObservedNode], parts: Sequence[str], delay_s: float) -> str:
    """Set the delay of some parts of the nodes' disks, and return a description."""
    for node in nodes:
        throttles = {"log": node.log_throttle, "state": node.state_throttle, "pages": node.page_throttle}
        for part in parts:
            throttles[part].set(delay_s)
    how = "hung" if delay_s == HUNG else f"{delay_s * 1e3:.0f} ms an access"
    return f"{', '.join(parts)} of {_names(nodes)}: {how}"


def _names(nodes: Sequence[ObservedNode]) -> str:
    return ", ".join(f"n{node.id}" for node in nodes)
