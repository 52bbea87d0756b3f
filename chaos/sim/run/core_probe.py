"""Observes a core before and after each message, and reports the effects to the invariants."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from chaos.invariants.appends import Appends
from chaos.invariants.campaigns import Campaigns
from chaos.invariants.configuration_in_use import ConfigurationInUse
from chaos.invariants.durable_promises import DurablePromises
from raftstate.server.raft.membership import ConfChangeError, next_conf_state
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.ready import Ready, WriteReport
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import (
    ConfChange,
    ConfChangeV2,
    ConfState,
    Message,
    MessageType,
)

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode

_OLDER_TERM_TOLD = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.PRE_VOTE})
_OF_LEADER = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP})
_OWN = frozenset({MessageType.HUP, MessageType.TRANSFER_LEADER})
"""These may restart an election timer without a change of term, role or vote; HUP only in the node's own
term.
"""
_HARMLESS = frozenset({MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP})
"""The most frequent messages. In the node's own term they have no effect that is checked here."""
_CAMPAIGNS = (Role.CANDIDATE, Role.PRE_CANDIDATE)


class CoreInvariants(msgspec.Struct):
    """The invariants that get the reports."""

    appends: Appends
    campaigns: Campaigns
    promises: DurablePromises
    configurations: ConfigurationInUse


class CoreProbe:
    """Stands between a core and its callers, for one life of a node.

    Args:
        node: the node of the core.
        raw: the core.
        invariants: get the reports.
        committed: called when the core's commit index has changed.
        proposed: called with each proposed change of the configuration.
    """

    def __init__(
        self,
        node: ObservedNode,
        raw: RawNode,
        invariants: CoreInvariants,
        *,
        committed: Callable[[], None],
        proposed: Callable[[ConfChange | ConfChangeV2], None],
    ) -> None:
        self._node = node
        self._id = node.id
        self._raft = raw.raft
        self._invariants = invariants
        self._committed = committed
        self._proposed = proposed
        self._is_within = False
        self._reports: dict[int, tuple[WriteReport, int]] = {}
        """id() of a report about a log write -> the report, and the term in which that write began."""
        self._step = self._raft.step
        self._ready, self._written = raw.ready, raw.written
        self._apply_conf_change = raw.apply_conf_change
        self._propose_conf_change = raw.propose_conf_change
        self._raft.step = self.step  # type: ignore[method-assign]
        raw.ready = self.ready  # type: ignore[method-assign]
        raw.written = self.written  # type: ignore[method-assign]
        raw.apply_conf_change = self.apply_conf_change  # type: ignore[method-assign]
        raw.propose_conf_change = self.propose_conf_change  # type: ignore[method-assign]

    def step(self, message: Message) -> None:
        """Give the core a message. It may step messages of its own while it handles this one."""
        if self._is_within:
            self._step(message)
            return
        self._is_within = True
        try:
            self._judged(message)
        finally:
            self._is_within = False
        if self._raft.raft_log.committed != self._node.commit_seen:
            self._committed()

    def _judged(self, message: Message) -> None:
        raft, kind = self._raft, message.type
        if kind in _HARMLESS and message.term == raft.term:
            self._step(message)
            return
        log = raft.raft_log
        term, role, vote, elapsed, committed = (
            raft.term,
            raft.state,
            raft.vote,
            raft.election_elapsed,
            log.committed,
        )
        queued, kept_back = len(raft.messages), len(raft.messages_after_append)
        next_before = self._next_to(message) if kind is MessageType.APP_RESP else 0
        self._step(message)
        if 0 < message.term < term and kind in _OLDER_TERM_TOLD:
            answers = [*raft.messages[queued:], *raft.messages_after_append[kept_back:]]
            told = any(answer.to == message.from_ and answer.term == raft.term for answer in answers)
            self._invariants.campaigns.met_older_term(
                self._id, message.from_, kind.name, raft.term, message.term, told=told
            )
        elif kind is MessageType.APP and raft.term == message.term:
            self._took(message, committed, kept_back)
        elif kind is MessageType.APP_RESP and role is Role.LEADER and raft.term == term:
            self._heard(message, next_before)
        if (
            raft.election_elapsed < elapsed
            and (raft.term, raft.state, raft.vote) == (term, role, vote)
            and kind not in _OWN
            and not (kind in _OF_LEADER and message.term == term)
            and not (kind is MessageType.VOTE and vote == message.from_)  # the same vote was granted again
        ):
            self._invariants.campaigns.put_off(self._id, kind.name)
        if raft.state in _CAMPAIGNS:
            self._invariants.campaigns.stands(self._id, raft.term, raft.lead)

    def _took(self, message: Message, committed: int, kept_back: int) -> None:
        answers = self._raft.messages_after_append[kept_back:]
        self._invariants.appends.took(
            self._id,
            message.index + len(message.entries),
            committed,
            self._raft.raft_log.committed,
            [
                answer.index
                for answer in answers
                if answer.type is MessageType.APP_RESP and answer.to == message.from_ and not answer.reject
            ],
        )

    def _next_to(self, message: Message) -> int:
        progress = self._raft.tracker.progress.get(message.from_)
        return 0 if progress is None else progress.next

    def _heard(self, message: Message, next_before: int) -> None:
        if not message.reject:
            self._invariants.appends.accepted(self._id, self._raft.term, message.from_)
        elif self._next_to(message) < next_before:
            self._invariants.appends.backed_off(self._id, self._raft.term, message.from_)

    def ready(self) -> Ready:
        """Return the core's output."""
        ready = self._ready()
        if ready.report is not None:
            self._reports[id(ready.report)] = ready.report, self._raft.term
        return ready

    def written(self, report: WriteReport) -> None:
        """Tell the core that a write is durable."""
        unstable, term = self._raft.raft_log.unstable, self._raft.term
        offset = unstable.offset
        self._written(report)
        _, written_in = self._reports.pop(id(report))
        if report.snapshot is None:
            self._invariants.promises.believes(self._id, written_in, term, unstable.offset != offset)

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Let the core change to another configuration."""
        tracker = self._raft.tracker
        try:
            expected = next_conf_state(tracker.conf_state(), change)
        except ConfChangeError:
            expected = tracker.conf_state()
        self._is_within = True
        try:
            found = self._apply_conf_change(change)
        finally:
            self._is_within = False
        self._invariants.configurations.configuration_changed(
            self._id, expected, self._raft.tracker.conf_state()
        )
        self._committed()
        return found

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a change of configuration to the core."""
        self._propose_conf_change(change)
        self._proposed(change)
