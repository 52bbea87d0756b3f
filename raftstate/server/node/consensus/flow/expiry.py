"""Ends expired leases in short rounds, because a client's write waits for all that is before it in the log.

A round begins when the last one is applied. If disks or network are slow, a write waits for them anyway. So
rounds then grow, and leases still end soon. A round's work is counted in leases and their keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import ExpireLease, Item
from raftstate.server.node.consensus.flow.admission import COST_NS_FIRST, COST_NS_MIN, TRANSIT_FACTOR

ROUND_NS = 2_000_000
"""How long a round should take to apply. A write may wait for two rounds, on the leader and on a follower."""
NEAR_NS = 5_000_000
"""Only the transit time beyond this makes rounds longer. On busy CPUs, the rounds themselves cause that much.
"""
WORK_MIN = 128
"""The least that a round may take. Below it, the fixed cost of an entry is much of its time."""
LEASE_KEYS_AT_ONCE_MAX = 2_000
"""The maximum number of keys that one entry deletes by ending leases. A lease with more keys gets an entry of
its own. For more keys, the applier needs a thread.
"""
SAMPLES = 8
"""Cost and transit time are the lowest of this many rounds, because other writes add to both."""


class Expiry:
    """A leader's rounds. `propose`: like `Proposals.propose_own`."""

    def __init__(self, machine: Machine, propose: Callable[[Sequence[Item]], int | None]) -> None:
        self._machine = machine
        self._propose = propose
        self.last_index = 0
        """The last entry of the present round; 0: there is none."""
        self._began_ns = 0
        self._work = 0
        self._apply_ns = 0
        self._costs_ns: deque[int] = deque(maxlen=SAMPLES)
        self._transits_ns: deque[int] = deque(maxlen=SAMPLES)

    def note_apply(self, took_ns: int, applied_index: int, now_ns: int) -> None:
        """Note how long the entries up to this index took to apply. That may finish the round."""
        if not self.last_index:
            return
        self._apply_ns += took_ns
        if self.last_index <= applied_index:
            self.last_index = 0
            self._transits_ns.append(now_ns - self._began_ns - self._apply_ns)
            self._costs_ns.append(max(COST_NS_MIN, self._apply_ns // self._work))

    def begin_round(self, clock_ms: int, now_ns: int) -> None:
        """Propose to end some of the leases that have expired at this lease clock."""
        self.last_index = 0
        self._work = 0
        self._apply_ns = 0
        self._began_ns = now_ns
        round_ns = max(ROUND_NS, TRANSIT_FACTOR * (min(self._transits_ns, default=0) - NEAR_NS))
        work_max = max(WORK_MIN, round_ns // min(self._costs_ns, default=COST_NS_FIRST))
        due = deque(self._machine.expired_leases(clock_ms, work_max))
        while due and self._work < work_max:
            index = self._propose([ExpireLease(id, clock_ms) for id in self._take_leases(due, work_max)])
            if index is None:
                return  # the next round finds the rest again
            self.last_index = index

    def _take_leases(self, due: deque[int], work_max: int) -> list[int]:
        """Remove from `due` the leases that one entry should end, at least one, and return them."""
        taken: list[int] = []
        keys = 0
        while due and len(taken) < BATCH_COMMANDS_MAX and self._work < work_max:
            weight = self._machine.lease_weight(due[0])
            keys += weight
            if taken and keys > LEASE_KEYS_AT_ONCE_MAX:
                break
            taken.append(due.popleft())
            self._work += 1 + weight
        return taken
