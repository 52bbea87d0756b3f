"""A node's Raft state, the term check for every message, and the changes of role.

May live here: the state that all roles share, `send`, the term check, the dispatch, and `become_*`, the only
methods that change the role. The roles handle their messages in `leader`, `candidate` and `follower`.
Elections are in `election`, the leader's sending in `replication`, and configuration changes in
`reconfigure`.

The term of a message is checked first. A newer term makes this node a follower in that term. An older term is
only answered if silence could lock a node out. All other messages belong to the current term and go to the
role's handlers. A role ignores message types that are not in its table.

Two lists leave with the next `Ready`. `messages` may be sent at once. `messages_after_append` (votes and
acknowledgements, to others or to this node itself) may be sent only when everything to be written by then is
durable. So a leader counts its own copy of an entry, and a candidate its own vote, only when it is on disk.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from raftstate.errors import InvariantError
from raftstate.server.raft import candidate, election, follower, leader, reconfigure
from raftstate.server.raft.conf_change import LEAVE_JOINT
from raftstate.server.raft.config import Config
from raftstate.server.raft.errors import ProposalDropped
from raftstate.server.raft.log import RaftLog
from raftstate.server.raft.membership import ProgressTracker
from raftstate.server.raft.progress import Inflights, Progress
from raftstate.server.raft.read_only import ReadOnlyQueue
from raftstate.server.raft.roles import Role, check_change
from raftstate.server.raft.storage import NO_LIMIT, payload_bytes
from raftstate.server.raft.types import NONE, Entry, HardState, Message, MessageType, ReadState

Handler = Callable[["Raft", Message], None]

_CAMPAIGN_TYPES = frozenset(
    {MessageType.VOTE, MessageType.VOTE_RESP, MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESP}
)
_AFTER_APPEND_TYPES = frozenset({MessageType.APP_RESP, MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP})
_FROM_LEADER_TYPES = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP})
# Requests to whichever node leads. They belong to no term.
_TERMLESS_TYPES = frozenset({MessageType.PROP, MessageType.READ_INDEX})


class Raft:
    """The state of one node, changed by `RawNode` only.

    Args:
        config: settings, checked here.

    Raises:
        ConfigError: the settings are wrong.
        ConfChangeError: the stored configuration can't exist.
        InvariantError: the stored hard state contradicts the stored log.
    """

    def __init__(self, config: Config) -> None:
        config.validate()
        self.id = config.id
        self.term = 0
        self.vote = NONE
        self.lead = NONE
        """The leader of `term`, as far as this node knows."""
        self.state = Role.FOLLOWER
        self.raft_log = RaftLog(config.storage, config.max_applying_bytes or config.max_message_bytes or 1)
        self.tracker = ProgressTracker(config.max_inflight_messages, config.max_inflight_bytes)
        self.peers: tuple[int, ...] = ()
        """The ids of all other members, ascending."""
        self.is_learner = False
        self.can_read_from: Callable[[int, int], bool] = lambda _peer, _index: True
        """Returns whether the entries for a peer, from an index on, can be read without a long wait. If not,
        the application calls `send_append` when they can.
        """
        self.announces_commits = True
        """Whether a leader sends each new commit index at once. If the application clears this, peers learn
        it from the next append or heartbeat. The commit of a configuration change is always sent.
        """
        self.may_campaign = True
        """Whether the application allows this node to stand for election. It does not while the node's log or
        disk is in doubt.
        """
        self.late_votes: dict[int, bool] | None = None
        """On a pre-candidate: the votes of its undecided election in `term`; None: there is none."""

        self.messages: list[Message] = []
        self.messages_after_append: list[Message] = []
        self.read_states: list[ReadState] = []
        self.read_only = ReadOnlyQueue(config.read_only)
        self.postponed_reads: list[Message] = []
        """Read-index requests that arrived before a new leader committed anything in its term."""

        self.lead_transferee = NONE
        self.pending_conf_index = 0
        """An unapplied configuration change may exist at or before this index, but never after it."""
        self.uncommitted_bytes = 0
        """The payload that this leader has appended and not yet seen applied. It may be too low, but never
        too high.
        """

        self.election_elapsed = 0
        """Ticks since the last election timeout. In a follower, hearing from the leader also resets it."""
        self.heartbeat_elapsed = 0
        self.election_ticks = config.election_ticks
        self.heartbeat_ticks = config.heartbeat_ticks
        self.randomized_election_ticks = 0
        self.check_quorum = config.check_quorum
        self.pre_vote = config.pre_vote
        self.max_message_bytes = config.max_message_bytes
        self.max_uncommitted_bytes = config.max_uncommitted_bytes or NO_LIMIT
        self.disable_proposal_forwarding = config.disable_proposal_forwarding
        self.disable_conf_change_validation = config.disable_conf_change_validation
        self.step_down_on_removal = config.step_down_on_removal
        self.commit_in_votes = config.commit_in_votes
        self._random = config.random

        hard_state, conf_state = config.storage.initial_state()
        reconfigure.restore_configuration(self, conf_state)
        self._load(hard_state, config.applied)
        self.become_follower(self.term, NONE)

    def _load(self, hard_state: HardState, applied: int) -> None:
        log = self.raft_log
        # Applied and compacted entries were committed, even if the node crashed before it recorded that.
        commit = max(hard_state.commit, log.committed, applied)
        last = log.last_entry_id()
        if commit > last.index:
            raise InvariantError(
                f"node {self.id}: {commit} is committed or applied, but the stored log ends at {last.index}"
            )
        if hard_state != HardState() and hard_state.term < last.term:
            raise InvariantError(
                f"node {self.id}: the stored term is {hard_state.term}, but the log ends in term {last.term}"
            )
        self.term = hard_state.term
        self.vote = hard_state.vote
        log.commit_to(commit)
        log.applied_to(max(log.applied, applied), [])

    # -- messages in

    def step(self, message: Message) -> None:
        """Handle one message, from this node or another. It must not be changed afterwards.

        Raises:
            ProposalDropped: it is a proposal, and it was not appended or passed on.
            InvariantError: it contradicts what this node knows for certain.
        """
        if message.commit_term:  # before the term check, because a commit is a fact in every later term
            election.learn_commit(self, message)
        term = message.term
        if term and term != self.term:
            if term < self.term:
                self._answer_older_term(message)
                return
            if not self._handle_newer_term(message):
                return
        handler = _HANDLERS[self.state].get(message.type)
        if handler is not None:
            handler(self, message)

    def _handle_newer_term(self, message: Message) -> bool:
        """Adopt the term of `message` if it binds this node. Return whether to handle the message."""
        kind = message.type
        if (
            (kind is MessageType.VOTE or kind is MessageType.PRE_VOTE)
            and self.check_quorum
            and self.lead != NONE
            and self.election_elapsed < self.election_ticks
            and message.context != election.TRANSFER_CONTEXT
        ):
            # A leader was heard from recently, so a candidate that was cut off or removed must not disturb
            # it.
            return False
        if kind is MessageType.PRE_VOTE:
            return True
        if kind is MessageType.PRE_VOTE_RESP and not message.reject:
            # The answer repeats the term that this node would campaign in. Only a quorum of such answers
            # makes that term real.
            return True
        self.become_follower(message.term, message.from_ if kind in _FROM_LEADER_TYPES else NONE)
        return True

    def _answer_older_term(self, message: Message) -> None:
        kind = message.type
        if (self.check_quorum or self.pre_vote) and (
            kind is MessageType.HEARTBEAT or kind is MessageType.APP
        ):
            # The sender leads an older term. Vote requests can't depose it, because its followers ignore
            # them. The term of this answer makes it step down, so that a node with a higher term is not
            # locked out for ever.
            self.send(Message(MessageType.APP_RESP, to=message.from_))
        elif kind is MessageType.PRE_VOTE:
            # A candidate that is behind in term but ahead in log must learn the term, or neither side would
            # ever win.
            self.send(Message(MessageType.PRE_VOTE_RESP, to=message.from_, term=self.term, reject=True))

    # -- messages out

    def send(self, message: Message) -> None:
        """Queue `message`. Fill in its sender and, unless it belongs to a campaign, its term."""
        kind = message.type
        if message.from_ == NONE:
            message.from_ = self.id
        if kind in _CAMPAIGN_TYPES:
            if message.term == 0:
                raise InvariantError(f"node {self.id}: a {kind.name} needs a term, got 0")
        elif message.term:
            raise InvariantError(
                f"node {self.id}: a {kind.name} is sent in term {self.term}, it came with term {message.term}"
            )
        elif kind not in _TERMLESS_TYPES:
            message.term = self.term
        if kind in _AFTER_APPEND_TYPES:
            self.messages_after_append.append(message)
        elif message.to == self.id:
            raise InvariantError(f"node {self.id}: a {kind.name} to itself, {message.to}")
        elif kind is MessageType.VOTE and self.raft_log.unstable.entries:
            # Voters judge this log. After a crash, this node could stand in the same term with a shorter one,
            # and count their late votes.
            self.messages_after_append.append(message)
        else:
            self.messages.append(message)

    def append_entries(self, entries: list[Entry]) -> bool:
        """Append `entries` as the leader, with the next indexes and the current term.

        Returns:
            False, with nothing appended, if the uncommitted tail would grow too large; else True.
        """
        size = payload_bytes(entries)
        # An otherwise empty tail accepts an entry of any size. Entries without payload are always accepted: a
        # new leader's first entry, and the one that ends a joint configuration.
        if self.uncommitted_bytes and size and self.uncommitted_bytes + size > self.max_uncommitted_bytes:
            return False
        self.uncommitted_bytes += size
        term = self.term
        first = self.raft_log.last_index() + 1
        last = self.raft_log.append(
            [Entry(index, term, entry.type, entry.data) for index, entry in enumerate(entries, first)]
        )
        self.send(Message(MessageType.APP_RESP, to=self.id, index=last))
        return True

    def applied_to(self, index: int, entries: list[Entry]) -> None:
        """Record that everything up to `index` is applied. `entries` are those acknowledged now.

        If a leader has applied a joint configuration that it should end by itself, it proposes that here. If
        the proposal is dropped (during a transfer), this node or the next leader repeats it with the next
        entries.
        """
        log = self.raft_log
        log.applied_to(max(index, log.applied), entries)
        if (
            self.tracker.config.auto_leave
            and log.applied >= self.pending_conf_index
            and self.state is Role.LEADER
        ):
            with suppress(ProposalDropped):
                self.step(Message(MessageType.PROP, entries=[LEAVE_JOINT]))

    # -- time

    def tick(self) -> None:
        """Let one tick pass."""
        if self.state is Role.LEADER:
            leader.tick(self)
        else:
            election.tick(self)

    # -- roles

    def become_follower(self, term: int, lead: int) -> None:
        """Follow `lead` in `term` (NONE: no leader is known yet)."""
        self._change_role(Role.FOLLOWER)
        self._reset(term)
        self.lead = lead

    def become_pre_candidate(self) -> None:
        """Ask for promises of votes. The current term, and the vote given in it, stay as they are."""
        if self.state is Role.CANDIDATE:
            self.late_votes = self.tracker.votes
        self._change_role(Role.PRE_CANDIDATE)
        self.tracker.reset_votes()
        self.lead = NONE

    def become_candidate(self) -> None:
        """Stand for election in the next term, voting for oneself."""
        self._change_role(Role.CANDIDATE)
        self._reset(self.term + 1)
        self.vote = self.id

    def become_candidate_again(self) -> None:
        """Return from asking for promises to the election of the present term."""
        self._change_role(Role.CANDIDATE)

    def become_leader(self) -> None:
        """Lead the present term, and append its first, empty entry."""
        self._change_role(Role.LEADER)
        self._reset(self.term)
        self.lead = self.id
        own = self.tracker.progress[self.id]
        own.become_replicate()
        own.recent_active = True
        # Earlier leaders may have left configuration changes anywhere in the log, so no new one is allowed
        # until the whole log is applied. A change of this term may be proposed at once: it takes effect when
        # it is applied, which is after the entry appended here is committed (Ongaro 2015).
        self.pending_conf_index = self.raft_log.last_index()
        appended = self.append_entries([Entry(index=0, term=self.term)])
        if not appended:  # pragma: no cover - an entry without payload always has room
            raise InvariantError(
                f"node {self.id}: no room for the first entry of term {self.term}: {self.uncommitted_bytes} "
                f"bytes are uncommitted, the limit is {self.max_uncommitted_bytes}"
            )

    def _change_role(self, role: Role) -> None:
        check_change(self.id, self.term, self.state, role)
        self.state = role

    def _reset(self, term: int) -> None:
        if term != self.term:
            self.term = term
            self.vote = NONE
        self.lead = NONE
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.randomized_election_ticks = self.election_ticks + self._random.randrange(self.election_ticks)
        self.lead_transferee = NONE
        self.pending_conf_index = 0
        self.uncommitted_bytes = 0
        self.read_only.drop()
        self.postponed_reads = []
        self.late_votes = None
        self.raft_log.applies_unstable = False
        tracker = self.tracker
        tracker.reset_votes()
        last = self.raft_log.last_index()
        for node_id, progress in tracker.progress.items():
            tracker.progress[node_id] = Progress(
                match=last if node_id == self.id else 0,
                next=last + 1,
                inflights=Inflights(tracker.max_inflight, tracker.max_inflight_bytes),
                is_learner=progress.is_learner,
            )


_COMMON_HANDLERS: dict[MessageType, Handler] = {
    MessageType.HUP: election.handle_hup,
    MessageType.VOTE: election.handle_vote_request,
    MessageType.PRE_VOTE: election.handle_vote_request,
}

_HANDLERS: dict[Role, dict[MessageType, Handler]] = {
    Role.FOLLOWER: _COMMON_HANDLERS | follower.HANDLERS,
    Role.PRE_CANDIDATE: _COMMON_HANDLERS
    | candidate.HANDLERS
    | {MessageType.VOTE_RESP: candidate.handle_late_vote}
    | {MessageType.PRE_VOTE_RESP: candidate.handle_vote_response},
    Role.CANDIDATE: _COMMON_HANDLERS
    | candidate.HANDLERS
    | {MessageType.VOTE_RESP: candidate.handle_vote_response},
    Role.LEADER: _COMMON_HANDLERS | leader.HANDLERS,
}
"""The messages that each role handles."""
