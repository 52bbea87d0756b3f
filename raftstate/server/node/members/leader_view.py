"""Collects a leader's knowledge of the members, from which `change_rules` plans a change."""

from __future__ import annotations

from typing_extensions import override

from raftstate.server.node.consensus.component import Component
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.members.addresses import Addresses
from raftstate.server.node.members.change_rules import View
from raftstate.server.raft.progress import ProgressState
from raftstate.server.raft.roles import Role


class LeaderView(Component):
    """Remembers when this leader last heard each member. The core forgets that at each election timeout."""

    def __init__(self, driver: Driver, addresses: Addresses) -> None:
        self._driver = driver
        self._raft = driver.raw.raft
        self._clock = driver.world.clock
        self._addresses = addresses
        self._heard_ns: dict[int, int] = {}
        self.by_peer = (self._heard_ns,)
        driver.add(self)

    def now(self) -> View:
        """Return the present view."""
        self._note_heard()
        raft = self._raft
        applied = self._driver.applied
        heard_after_ns = self._clock.monotonic_ns() - self._driver.timing.election_timeout_ms * 1_000_000
        progress = dict(raft.tracker.visit())
        return View(
            own_id=raft.id,
            conf_state=applied.conf_state,
            members=applied.members,
            last_member_id=applied.last_member_id,
            commit_index=raft.raft_log.committed,
            match={id: each.match for id, each in progress.items()},
            healthy=frozenset(
                id
                for id in progress
                if id == raft.id or self._heard_ns.get(id, heard_after_ns) > heard_after_ns
            ),
            replicating=frozenset(
                id for id, each in progress.items() if each.state is ProgressState.REPLICATE
            ),
            moved=self._addresses.present(),
        )

    def forget(self, id: int) -> None:
        """Forget a member, because it starts over under a new incarnation."""
        self._heard_ns.pop(id, None)

    @override
    def leader_changed(self, leader: int) -> None:
        """A voter is not silent before it has had time to answer."""
        self._heard_ns.clear()
        self._heard_ns.update(dict.fromkeys(self._raft.tracker.voter_nodes(), self._clock.monotonic_ns()))

    @override
    def ticked(self) -> None:
        if self._raft.state is Role.LEADER:
            self._note_heard()

    def _note_heard(self) -> None:
        now_ns = self._clock.monotonic_ns()
        for id, progress in self._raft.tracker.progress.items():
            # The core assumes that a newly added member answers.
            if progress.recent_active and (progress.match or not progress.is_learner):
                self._heard_ns[id] = now_ns
