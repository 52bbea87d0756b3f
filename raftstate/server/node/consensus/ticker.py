"""The driver's periodic work: one tick for each heartbeat interval, and the steps of the lease clock."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.server.node.peers.messages import LeaseStamp
from raftstate.server.raft.roles import Role

if TYPE_CHECKING:
    from raftstate.server.node.consensus.driver import Driver

STAMP_NS = 150_000_000
"""The interval at which a leader sends its lease clock, while there are leases or sessions. So the next
leader's clock is only a little behind.
"""
LEASE_STEP_NS = 200_000_000
"""The longest time between two steps of the lease clock on a running node. If heartbeats are rarer, the
clock gets its own timer. Otherwise it would mistake the gap for a stall (`LeaseClock.STEP_MS_MAX`).
"""


class Ticker:
    """Ticks a driver from `start` until the driver stops."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._raw = driver.raw
        self._clock = driver.world.clock
        self._tick_ns = driver.timing.heartbeat_ms * 1_000_000
        self._tick_due_ns = driver.ticked_ns
        self._stamp_due_ns = driver.ticked_ns
        self._is_check_queued = False

    def start(self) -> None:
        """Set the timers."""
        self._schedule_tick()
        if self._tick_ns > LEASE_STEP_NS:
            self._step_lease_clock()

    def _schedule_tick(self) -> None:
        self._tick_due_ns = self._clock.monotonic_ns() + self._tick_ns
        self._clock.call_later(self._tick_ns / 1e9, self._tick_timer)

    def _tick_timer(self) -> None:
        if not self._driver.running:
            return
        late_ns = self._clock.monotonic_ns() - self._tick_due_ns
        self._driver.round_trips.note_tick(late_ns)
        if late_ns > self._tick_ns:
            # After a stall, read the sockets first: a heartbeat that waits there shows that the leader is
            # alive. The loop polls its sockets between two turns, so the tick is postponed by two turns.
            # However long the stall was, it counts as one tick.
            self._clock.call_soon(lambda: self._clock.call_soon(self.tick))
        else:
            self.tick()

    def tick(self) -> None:
        """Advance the core and all components of the node by one tick."""
        driver = self._driver
        if not driver.running:
            return
        driver.ticked_ns = self._clock.monotonic_ns()
        driver.housekeeping.ticked(driver.ticked_ns)
        driver.check_log_damage()
        if not driver.world.applier.is_busy:
            driver.housekeeping.note_revision(driver.ticked_ns)
        driver.disk.tick(driver.ticked_ns, self._raw.raft.raft_log.unstable.offset - 1)
        driver.stalls.judge()
        driver.pending_vote.hold_timer()
        self._raw.raft.may_campaign = driver.leadership.may_campaign
        self._raw.raft.raft_log.applies_unstable = driver.leadership.applies_unstable
        if self._raw.raft.state is Role.LEADER:
            driver.meters.due = set(self._raw.raft.peers)
        driver.guard(self._raw.tick)
        if self._raw.raft.election_elapsed >= self._raw.raft.randomized_election_ticks:
            # The core keeps a silent leader if this node may not stand for election, as a learner.
            driver.guard(self._raw.forget_leader)
        if not driver.running:
            return
        driver.guard(driver.snapshots.tick)
        if self._raw.raft.state is Role.LEADER:
            self._lead_tick()
        elif driver.is_followed():
            driver.ask_for_commits()
        for component in driver.components.ticking:
            driver.guard(component.ticked)
        self._schedule_tick()  # first, so that an error in a caller's callback can't end the ticks
        driver.check_deadlines()
        driver.turn()

    def _step_lease_clock(self) -> None:
        if self._driver.running:
            self._driver.lease_clock.step(self._clock.monotonic_ns())
            self._clock.call_later(LEASE_STEP_NS / 1e9, self._step_lease_clock)

    def _lead_tick(self) -> None:
        driver = self._driver
        now_ns = self._clock.monotonic_ns()
        driver.leadership.heard_leader()
        if not driver.leadership.check():
            return
        if not driver.world.applier.is_busy:
            driver.guard(driver.housekeeping.check, now_ns, driver.applied_index)
        elif not self._is_check_queued:
            self._is_check_queued = True
            driver.world.applier.between_transactions(self._make_up_for_check)
        if now_ns >= self._stamp_due_ns:
            self._stamp_due_ns = now_ns + STAMP_NS
            self._send_stamp()

    def _make_up_for_check(self) -> None:
        """A cold sweep may use the machine at nearly every tick, and an idle leader applies no entries."""
        self._is_check_queued = False
        driver = self._driver
        if driver.running and self._raw.raft.state is Role.LEADER and not driver.world.applier.is_busy:
            driver.guard(driver.housekeeping.applied, self._clock.monotonic_ns(), driver.applied_index)
            driver.turn()

    def _send_stamp(self) -> None:
        if self._driver.applied.needs_lease_clock:
            stamp = LeaseStamp(self._driver.lease_clock_ms())
            for peer in self._raw.raft.tracker.progress:
                if peer != self._raw.raft.id:
                    self._driver.world.network.send(peer, stamp)
