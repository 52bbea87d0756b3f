"""Decides which peers may connect, which of their messages to accept, and whether this node is still a
member.

A connection belongs to one incarnation of a node. When the node loses its data, that incarnation's promises
(votes and acknowledgements) are lost, too. So removed and replaced nodes are refused, and their messages in
transit are dropped. Messages that count towards a quorum are only accepted from an incarnation that this
node's core knows to be a member.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftstate.server.machine.machine import member_records
from raftstate.server.machine.types import Birth
from raftstate.server.node.applied import AppliedState
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.environment import GoneError
from raftstate.server.node.members.cluster_identity import ClusterIdentity
from raftstate.server.node.peers.frames import Hello, Reason, Welcome
from raftstate.server.node.peers.messages import PeerBody, ReplaceRequest
from raftstate.server.raft.types import ConfChange, ConfChangeV2, Message, MessageType

_PROMISES = frozenset(
    {
        MessageType.APP_RESP,
        MessageType.HEARTBEAT_RESP,
        MessageType.VOTE_RESP,
        MessageType.PRE_VOTE_RESP,
        MessageType.READ_INDEX,
    }
)
"""Messages that count towards a quorum. A request for a read index promises that its sender has not voted in
a later term (`raft.reads`).
"""
_ASK_FOR_VOTES = frozenset({MessageType.VOTE, MessageType.PRE_VOTE, MessageType.TIMEOUT_NOW})


class OwnMember(NamedTuple):
    """This node's identity, according to its settings."""

    cluster_id: int
    node_id: int
    incarnation: int
    name: str
    peer_address: str
    client_address: str
    alone: bool = False
    """Whether other nodes can't reach it, because it runs within a program."""
    birth: Birth | None = None
    """The founding id of its cluster, as noted at its last run."""
    others: frozenset[int] = frozenset()
    """The other members, as known without a state."""
    lowest_id: int = 1
    """The lowest id among its cluster's founders, if it knows them. Later members have higher ones."""
    began_empty: bool = False
    """Whether it has founded its cluster in an empty directory, unlike a restored or recovered node."""


class PeerAccess:
    """This node's knowledge about the identity of its peers.

    Args:
        driver: this node's driver.
        own: this node.
        leave: called with the reason when it is certain that this node was removed or replaced.
        reached_at: called with the id and address of a member that this node has never heard of.

    Raises GoneError if the state says that this node is no longer a member.
    """

    def __init__(
        self,
        driver: Driver,
        own: OwnMember,
        leave: Callable[[str], None],
        reached_at: Callable[[int, str], None],
    ) -> None:
        self._driver = driver
        self._own = own
        self._leave = leave
        self._reached_at = reached_at
        self.identity = ClusterIdentity(driver, own.name, own.birth, own.others, own.lowest_id)
        self._incarnations = {member.id: member.incarnation for member in driver.applied.members}
        """According to all committed entries, applied or not."""
        self._is_removal_reported = False
        reason = self.why_gone()
        if reason:
            raise GoneError(reason)
        self._note_whether_joined()

    # -- membership changes

    def configuration_changed(self, change: ConfChange | ConfChangeV2) -> list[int]:
        """Learn from a committed change. Return the ids of the members that start over because of it."""
        renewed = []
        for record in member_records(change):
            if record.incarnation > self._incarnations.get(record.id, record.incarnation):
                renewed.append(record.id)
            self._incarnations[record.id] = record.incarnation
        return renewed

    def state_installed(self) -> None:
        """Learn the incarnations from a snapshot, whose configuration the core now uses."""
        for member in self._driver.applied.members:
            self._incarnations[member.id] = max(member.incarnation, self._incarnations.get(member.id, 0))

    def applied(self, applied: AppliedState) -> None:
        """Learn from the newly applied state, after changes or a snapshot."""
        for member in applied.members:
            # Incarnations change together with the core's configuration. A rebuilt state may be ahead of
            # that, and a new incarnation would then count as the voter that it replaces.
            self._incarnations.setdefault(member.id, member.incarnation)
        for id in self._incarnations.keys() - {member.id for member in applied.members}:
            if id not in self._driver.raw.raft.tracker.progress:
                del self._incarnations[id]
        self._note_whether_joined()

    # -- connections and messages

    def admit(self, hello: Hello) -> Welcome:
        """Answer a Hello, except for this node's machine version. `refusal` is empty if the caller is
        admitted.

        Unknown members are admitted, because this node may be behind, and all members that it knows may have
        left. `takes` decides which of their messages are accepted.
        """
        own = self._own
        if hello.cluster_id != own.cluster_id:
            # The members of a lost cluster may still call the node that was recovered from it.
            if own.began_empty:
                self.identity.note_call_for_other_cluster(hello)
            return Welcome(
                f"this node is of cluster {own.cluster_id:016x}, the caller of {hello.cluster_id:016x}",
                reason=Reason.WRONG_CLUSTER,
            )
        if hello.to_id != own.node_id:
            return Welcome(
                f"this is node {own.node_id}, but the caller expects node {hello.to_id}",
                reason=Reason.NOT_ME,
            )
        if hello.from_id == own.node_id:
            return Welcome(f"node {hello.from_id} is this node itself")
        if self.identity.detect_foreign(hello):
            return Welcome(
                f"node {own.node_id} is of another cluster with the same id, and does not know the caller",
                reason=Reason.WRONG_CLUSTER,
            )
        known = self._incarnations.get(hello.from_id, 0)
        if self._was_removed(hello.from_id):
            return Welcome(
                f"node {hello.from_id} was removed from the cluster",
                reason=self._final_reason_if_sure(Reason.REMOVED, hello),
            )
        record = self._driver.applied.member(hello.from_id)
        # A replacement begins as a learner, and gets its vote after it has been heard from. The leader also
        # knows which learners have been.
        progress = self._driver.raw.raft.tracker.progress.get(hello.from_id)
        was_heard = progress is not None and progress.match > 0
        has_run = record is not None and record.incarnation == known and (not record.learner or was_heard)
        if hello.from_incarnation < known and (has_run or not hello.wiped):
            return Welcome(
                f"node {hello.from_id} was replaced: it has incarnation {known} now, the caller "
                f"{hello.from_incarnation}",
                reason=self._final_reason_if_sure(Reason.REPLACED, hello),
                incarnation=known,
            )
        if not known and not hello.wiped and hello.peer_address:
            self._reached_at(hello.from_id, hello.peer_address)  # it may lead, and wait for answers
        return Welcome(incarnation=known)

    def _final_reason_if_sure(self, reason: Reason, hello: Hello) -> Reason:
        """Return `reason`, which makes a running caller halt for good, or OTHER if this node is not sure."""
        # This node's state may be wrong, or it may be in the wrong cluster.
        return reason if self._driver.health.may_read or hello.wiped else Reason.OTHER

    def takes(self, peer: int, incarnation: int, body: PeerBody) -> bool:
        """Return whether the driver may have a message that a peer sent under an incarnation.

        Nothing is accepted from a replaced incarnation or a removed node. From an unknown incarnation,
        none of `_PROMISES` is accepted, because it would count as its predecessor's. And as long as
        this node has not applied its own record, it does not vote, because the incarnation that it replaces
        may have voted before.
        """
        known = self._incarnations.get(peer, 0)
        if not known and self._was_removed(peer):
            return False
        if incarnation < known:
            return type(body) is ReplaceRequest  # the peer may not know yet that it was replaced
        if type(body) is not Message:
            return True
        if incarnation != known and body.type in _PROMISES:
            return False
        return body.type not in _ASK_FOR_VOTES or self.joined

    def refused(self, peer: int, welcome: Welcome) -> None:
        """Handle a peer's refusal of this node. If the peer says that this node was removed or replaced, that
        may be final: see `ClusterIdentity`.
        """
        if welcome.reason not in (Reason.REMOVED, Reason.REPLACED):
            return
        if not self.identity.is_final(peer, welcome):
            return
        source = f"node {peer}, which has applied that, turned it away"
        if welcome.reason == Reason.REMOVED:
            self.note_removal(source)
        else:
            self._leave(f"{_replaced_message(self._own, welcome.incarnation)} ({source})")

    def note_removal(self, source: str) -> None:
        """Leave, because a peer has shown that this node was removed. `source`: how, as readable text."""
        self._is_removal_reported = True
        self._leave(f"{_removed_message(self._own)} ({source})")

    def _was_removed(self, id: int) -> bool:
        applied = self._driver.applied
        return bool(applied.members) and id <= applied.last_member_id and id not in self._incarnations

    # -- this node's membership

    @property
    def joined(self) -> bool:
        """Whether this node has applied its own membership, in its current incarnation."""
        record = self._driver.applied.member(self._own.node_id)
        return record is not None and record.incarnation == self._own.incarnation

    @property
    def is_removed(self) -> bool:
        """Whether this node knows that it was removed, from its state or from its peers."""
        return self._is_removal_reported or self._was_removed(self._own.node_id)

    def _note_whether_joined(self) -> None:
        health = self._driver.health
        if self.joined:
            health.lift("joining")
        elif not self.why_gone():
            health.limit(
                "joining",
                f"{self._own.name} is new to the cluster, and waits for the leader to send it the data",
                may_lead=False,
            )

    def why_gone(self) -> str:
        """Return why this node no longer belongs to the cluster, according to the applied state; empty: it
        does, or may still join.
        """
        own = self._own
        applied = self._driver.applied
        record = applied.member(own.node_id)
        if record is None:
            return _removed_message(own) if applied.members and own.node_id <= applied.last_member_id else ""
        return _replaced_message(own, record.incarnation) if record.incarnation > own.incarnation else ""


def _removed_message(own: OwnMember) -> str:
    return (
        f"{own.name} (node {own.node_id}) was removed from the cluster: it does not take part any more, "
        "and its directory may be deleted. To have a node here again, add one under a new directory "
        "(`raftstate member add`)"
    )


def _replaced_message(own: OwnMember, incarnation: int) -> str:
    return (
        f"{own.name} (node {own.node_id}) was replaced: this directory is of incarnation "
        f"{own.incarnation}, the cluster goes on with incarnation {incarnation}. Start the directory that "
        "`raftstate member replace` has made; this one may be deleted"
    )
