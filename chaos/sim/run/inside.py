"""Reports events inside the nodes to the invariants that clients can't check: promises, commits, leadership,
configurations. It reads the nodes' own variables and disks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, NamedTuple

from chaos.invariants.appends import Appends
from chaos.invariants.campaigns import Campaigns
from chaos.invariants.commit_quorum import CommitQuorum
from chaos.invariants.configuration_in_use import ConfigurationInUse
from chaos.invariants.configuration_safety import Voters
from chaos.invariants.durable_promises import DurablePromises
from chaos.invariants.forwards import Forwards
from chaos.invariants.leader_stickiness import LeaderStickiness
from chaos.invariants.leadership import Leadership
from chaos.invariants.membership_changes import MembershipChanges
from chaos.invariants.read_index import ReadIndex
from chaos.invariants.snapshot_gap import SnapshotGap
from chaos.sim.run.core_probe import CoreInvariants, CoreProbe
from chaos.sim.world.memory_storage import MemoryStorage
from raftstate.server.node.consensus.leadership import LOG_WRITE_STALL_NS
from raftstate.server.node.peers.messages import Forward, PeerBody, SnapshotFinished, SnapshotOffer
from raftstate.server.raft.election import TRANSFER_CONTEXT
from raftstate.server.raft.errors import Compacted, Damaged, Unavailable
from raftstate.server.raft.membership import ConfChangeError, next_conf_state
from raftstate.server.raft.progress import ProgressState
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import (
    NONE,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
)

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedCluster, ObservedNode

HEARD_NS = 3_000_000_000
"""A node that was silent for this long may be away. Clocks may run slow, and a leader's check for active
nodes is up to two election timeouts old.
"""
GIVEN_UP_NS = 8_000_000_000
"""After this time, a sender may give up a follower that installs a snapshot."""
LAG_MAX = 1_000
"""How many entries a learner may be behind when it is promoted."""
LOOK_S = 0.1
"""Time between two checks of the leaders."""


class _Offer(NamedTuple):
    """The first version of a snapshot offer."""

    offer: int
    epoch: int
    term: int
    index: int
    offered_ns: int


class Inside:
    """Listens to all nodes, checks the leaders regularly, and informs the invariants."""

    def __init__(self, cluster: ObservedCluster, tell: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._tell = tell
        self._stood: dict[int, int] = {}
        """Node -> the last term in which it was a candidate."""
        self._promises = DurablePromises()
        self._commits = CommitQuorum()
        self._leadership = Leadership()
        self._configurations = ConfigurationInUse()
        self._stickiness = LeaderStickiness()
        self._changes_begun = MembershipChanges()
        self._forwards = Forwards()
        self._reads = ReadIndex()
        self._snapshots = SnapshotGap()
        self._of_cores = CoreInvariants(Appends(), Campaigns(), self._promises, self._configurations)
        self._heard: dict[int, dict[int, int]] = defaultdict(dict)
        """Node -> peer -> when the last message of the peer's core arrived."""
        self._offers: dict[tuple[int, int], _Offer] = {}
        """(leader, follower) -> the last snapshot that was offered."""
        self._since: dict[int, int] = {}
        """Node -> when it became leader, or when its process resumed."""
        self._needed_ns: dict[int, int] = {}
        """Leader -> when it was last writing while the others could not do without it."""
        self._former: dict[int, list[MemoryStorage]] = {}
        """Logs that a node had before it was wiped. What it acknowledged with them still counts."""

    def start(self) -> None:
        """Start listening to the nodes, and checking the leaders. Call this before the cluster runs."""
        self._cluster.on_send = self._sending
        self._cluster.time.call_later(LOOK_S, self._look)

    # -- called by the nodes

    def watch(self, node: ObservedNode) -> None:
        """A node was started: observe the effect of each message on its core."""
        CoreProbe(
            node,
            node.driver.raw,
            self._of_cores,
            committed=lambda: self._committed(node),
            proposed=lambda change: self._proposed(node, change),
        )

    @property
    def committed(self) -> int:
        """The last entry that any leader has committed."""
        return self._commits.last

    def read(self, node: ObservedNode, committed: int) -> None:
        """A read is confirmed. `committed`: the last committed entry when the read began."""
        self._reads.confirmed(node.id, committed, node.machine.applied_index)

    def began(self, node: ObservedNode) -> None:
        """A node becomes leader, or its process resumes after a pause."""
        self._since[node.id] = self._cluster.time.now_ns
        self._leadership.resumed(node.id)
        raft = node.driver.raw.raft
        if raft.state is Role.LEADER:
            hard_state, _ = node.storage.initial_state()
            self._promises.voted(node.id, node.id, raft.term, hard_state.term, hard_state.vote)

    def wiped(self, node: ObservedNode) -> None:
        """A node's data are gone."""
        self._former.setdefault(node.id, []).append(node.storage)

    def arriving(self, sender: int, node: ObservedNode, body: Message) -> None:
        """A message has arrived at a running node, whose core has not processed it yet."""
        self._heard[node.id][sender] = self._cluster.time.now_ns
        if body.type in (MessageType.VOTE, MessageType.PRE_VOTE):
            raft = node.driver.raw.raft
            hears = (
                raft.lead != NONE
                and raft.election_elapsed < raft.election_ticks
                and body.context != TRANSFER_CONTEXT
                and body.term > raft.term
            )
            self._stickiness.asked(node.id, sender, body.term, raft.lead if hears else NONE)

    def _committed(self, node: ObservedNode) -> None:
        raft = node.driver.raw.raft
        log = raft.raft_log
        before, node.commit_seen = node.commit_seen, log.committed
        if log.committed <= before:
            return
        if raft.state is not Role.LEADER:
            self._commits.followed(node.id, log.committed, _term(node, log.committed))
            return
        first = max(before + 1, log.first_index())
        entries = [(index, _term(node, index) or 0) for index in range(first, log.committed + 1)]
        state = raft.tracker.conf_state()
        self._commits.led(node.id, raft.term, entries, (state.voters, state.voters_outgoing), self._holds)

    def appending(self, node: ObservedNode, entries: list[Entry]) -> None:
        """A node is about to append entries, which replace its log from the first one's index on."""
        first, last = entries[0].index, node.storage.last_index()
        if first <= last:
            terms = {entry.index: entry.term for entry in entries}
            for index in range(max(first, node.storage.first_index()), last + 1):
                term = MemoryStorage.term(node.storage, index)
                if terms.get(index) != term:
                    self._commits.removed(node.id, index, term)

    def appended(self, node: ObservedNode, entries: list[Entry]) -> None:
        """The node has appended them."""
        raft = node.driver.raw.raft
        if raft.state is not Role.LEADER:
            return
        for entry in entries:
            if entry.type is not EntryType.NORMAL and entry.term == raft.term:
                log = raft.raft_log
                unapplied = self._changes(node, log.applied + 1, min(log.last_index(), entry.index))
                self._configurations.appended(node.id, entry.index, unapplied)

    def _proposed(self, node: ObservedNode, change: ConfChange | ConfChangeV2) -> None:
        """A leader has proposed a change of the membership."""
        raft = node.driver.raw.raft
        try:
            after = next_conf_state(raft.tracker.conf_state(), change)
        except ConfChangeError:
            return  # an impossible change has no result
        before = raft.tracker.conf_state().voters
        for id in {*after.voters} - {*before}:
            progress = raft.tracker.progress.get(id)
            if progress is not None:
                self._changes_begun.promotes(
                    node.id,
                    id,
                    match=progress.match,
                    held=self._held(node, id),
                    committed=raft.raft_log.committed,
                    behind_max=LAG_MAX,
                )
        now_ns = self._cluster.time.now_ns
        since_ns, heard_ns = self._since.get(node.id, now_ns), self._heard[node.id]
        heard = {other for other in after.voters if now_ns - max(heard_ns.get(other, 0), since_ns) < HEARD_NS}
        committed_term = _term(node, raft.raft_log.committed)
        self._changes_begun.begins(
            node.id,
            raft.term,
            raft.term if committed_term is None else committed_term,
            after.voters,
            {*heard, node.id},
        )

    def applied(self, node: ObservedNode, index: int) -> None:
        """A node has applied all entries up to an index."""
        self._promises.applied(node.id, index, node.storage.last_index())

    def resetting(self, node: ObservedNode, index: int, term: int) -> None:
        """A node's log is about to restart after an installed snapshot."""
        storage = node.storage
        last = storage.last_index()
        if storage.first_index() - 1 <= index <= last and MemoryStorage.term(storage, index) == term:
            for beyond in range(index + 1, last + 1):
                self._commits.removed(node.id, beyond, MemoryStorage.term(storage, beyond))

    # -- messages between nodes

    def _sending(self, node: ObservedNode, to: int, body: PeerBody) -> None:
        if type(body) is not Message:
            if type(body) is Forward:
                self._forwards.sent(node.id, body.id, body.item)
            elif type(body) is SnapshotOffer and body.message.snapshot is not None:
                self._offered(node, to, body.id, body.message.snapshot.metadata.index)
            elif type(body) is SnapshotFinished and body.ok:
                self._finished(node, to, body.id)
            return
        kind = body.type
        if kind is MessageType.APP_RESP:
            if not body.reject:
                self._acknowledges(node, to, body)
        elif kind is MessageType.VOTE_RESP or kind is MessageType.PRE_VOTE_RESP:
            if not body.reject:
                self._stickiness.granted(node.id, to, body.term)
                if kind is MessageType.VOTE_RESP:
                    hard_state, _ = node.storage.initial_state()
                    self._promises.voted(node.id, to, body.term, hard_state.term, hard_state.vote)
                    self._tell(f"n{node.id} votes for n{to} in term {body.term}")
        elif kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            raft = node.driver.raw.raft
            log = raft.raft_log
            if raft.state is not Role.FOLLOWER:  # a request that waits for the disk may outlast its campaign
                self._configurations.campaigns(node.id, self._changes(node, log.applied + 1, log.committed))
            if kind is MessageType.VOTE and body.index > node.storage.last_index():
                hard_state, _ = node.storage.initial_state()
                self._promises.voted(node.id, node.id, body.term, hard_state.term, hard_state.vote)
            if kind is MessageType.VOTE and self._stood.get(node.id) != body.term:
                self._stood[node.id] = body.term
                log_end = f"its log ends with entry {body.index} of term {body.log_term}"
                self._tell(f"n{node.id} stands for term {body.term}; {log_end}")

    def _offered(self, leader: ObservedNode, to: int, offer: int, index: int) -> None:
        known = self._offers.get((leader.id, to))
        if known is None or known.offer != offer:
            term, now_ns = leader.driver.raw.raft.term, self._cluster.time.now_ns
            self._offers[leader.id, to] = _Offer(offer, leader.epoch, term, index, now_ns)

    def _finished(self, node: ObservedNode, to: int, offer: int) -> None:
        """A node has installed an offered snapshot."""
        known, leader = self._offers.get((to, node.id)), self._cluster.nodes[to]
        if (
            known is not None
            and leader.running
            and leader.driver.raw.raft.state is Role.LEADER  # a former leader no longer keeps the log for it
            and (known.offer, known.epoch, known.term) == (offer, leader.epoch, leader.driver.raw.raft.term)
            and self._cluster.time.now_ns - known.offered_ns < GIVEN_UP_NS
            and node.id in leader.driver.raw.raft.tracker.progress  # no log is kept for a removed node
            and known.index >= leader.storage.damage_cut_to  # damaged entries are cut off in any case
        ):
            self._snapshots.kept(to, known.index, leader.storage.first_index() - 1)

    def _acknowledges(self, node: ObservedNode, to: int, message: Message) -> None:
        storage = node.storage
        held_term = sent_term = None
        if storage.first_index() <= message.index <= storage.last_index():
            held_term = MemoryStorage.term(storage, message.index)
        leader = self._cluster.nodes[to]
        raft = leader.driver.raw.raft
        if leader.running and raft.state is Role.LEADER and raft.term == message.term:
            try:
                sent_term = raft.raft_log.term(message.index)
            except Unavailable:
                sent_term = 0  # the leader can't have sent this entry
            except (Compacted, Damaged):
                sent_term = None
        hard_state, _ = storage.initial_state()
        self._promises.acknowledged(
            node.id,
            message.index,
            message.term,
            durable_term=hard_state.term,
            durable_index=storage.last_index(),
            held_term=held_term,
            sent_term=sent_term,
            first_damaged=next(iter(storage.damaged), None),
        )

    # -- regular checks

    def _look(self) -> None:
        now_ns = self._cluster.time.now_ns
        for node in self._cluster.nodes.values():
            if node.paused:  # it can't hand over, and must hear from its peers again afterwards
                self._needed_ns[node.id] = now_ns
            if not node.running or node.paused:
                continue
            raft = node.driver.raw.raft
            leads = raft.state is Role.LEADER
            self._reads.claims(node.id, node.driver.applied_index, node.machine.applied_index)
            used = _voters(raft.tracker.conf_state())
            if (
                not node.driver.applied.is_blank
                and not node.driver.is_installing
                and raft.raft_log.applying == node.driver.applied_index
            ):
                self._configurations.goes_by(node.id, used, _voters(node.driver.applied.conf_state))
            distrusted = leads and node.integrity.quarantined and self._has_heir(node)
            self._leadership.shows(node.id, now_ns, distrusted=distrusted)
            self._leadership.hands_over(node.id, now_ns, raft.term, raft.lead_transferee if leads else NONE)
            if leads:
                since_ns, heard_ns = self._since.get(node.id, now_ns), self._heard[node.id]
                self._leadership.leads(node.id, now_ns, since_ns, heard_ns, used)
                pending_ns = node.driver.log_write_pending_ns()
                if pending_ns and not self._can_be_spared(node, used):
                    self._needed_ns[node.id] = now_ns
                self._leadership.writes(node.id, min(pending_ns, now_ns - self._needed_ns.get(node.id, 0)))
        self._cluster.time.call_later(LOOK_S, self._look)

    def _can_be_spared(self, leader: ObservedNode, voters: Voters) -> bool:
        """Whether the nodes that a leader hears, and whose logs are fast, are a quorum without it."""
        heard_after_ns = self._cluster.time.now_ns - self._cluster.timing.election_timeout_ms * 1_000_000
        fast = {
            other.id
            for other in self._cluster.nodes.values()
            if other is not leader
            and other.running
            and self._heard[leader.id].get(other.id, 0) > heard_after_ns
            and other.driver.log_write_pending_ns() < LOG_WRITE_STALL_NS
        }
        return all(len(fast.intersection(half)) > len(half) // 2 for half in voters if half)

    def _has_heir(self, leader: ObservedNode) -> bool:
        """Whether a node could take over from a leader now: the leader streams entries to it, and its disk
        works.
        """
        progress = leader.driver.raw.raft.tracker.progress
        return any(
            other.running
            and not other.paused
            and not other.integrity.quarantined
            and progress[other.id].state is ProgressState.REPLICATE
            and other.driver.log_write_pending_ns() < LOG_WRITE_STALL_NS
            for other in self._cluster.nodes.values()
            if other is not leader and other.id in progress and not progress[other.id].is_learner
        )

    def _changes(self, node: ObservedNode, first: int, last: int) -> Collection[int]:
        """Return the indexes of the membership changes in a part of a node's log, as far as it can be
        read.
        """
        log = node.driver.raw.raft.raft_log
        found = []
        for index in range(max(first, log.first_index()), last + 1):
            try:
                [entry] = log.slice(index, index + 1, 0)
            except Damaged:
                continue
            if entry.type is not EntryType.NORMAL:
                found.append(index)
        return found

    def _held(self, leader: ObservedNode, id: int) -> int:
        """Return the last entry that a member holds under the incarnation that a leader knows."""
        record, node = leader.driver.applied.member(id), self._cluster.nodes.get(id)
        begins_anew = node is None or (record is not None and node.incarnation < record.incarnation)
        return 0 if node is None or begins_anew else node.storage.last_index()

    def _holds(self, id: int, index: int, term: int) -> bool:
        node = self._cluster.nodes.get(id)
        storages = [*self._former.get(id, ()), *([] if node is None else [node.storage])]
        return any(
            index < storage.first_index()
            or (index <= storage.last_index() and MemoryStorage.term(storage, index) == term)
            for storage in storages
        )


def _term(node: ObservedNode, index: int) -> int | None:
    """Return the term of an entry in a node's log, even if it is damaged; None: a snapshot replaces it."""
    try:
        return node.driver.raw.raft.raft_log.term(index)
    except Damaged:
        return MemoryStorage.term(node.storage, index)
    except (Compacted, Unavailable):
        return None


def _voters(state: ConfState) -> Voters:
    return tuple(sorted(state.voters)), tuple(sorted(state.voters_outgoing))
