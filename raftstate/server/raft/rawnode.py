"""The core's interface: inputs are method calls, and all output is in `Ready`.

May live here: translating calls into messages, and keeping track of what was handed out. Not safe for
concurrent use.

      while running:
          node.tick() | node.step(message) | node.propose(data) | node.written(report) | ...
          if node.has_ready():
              handle(node.ready())            # see `raftstate.server.raft.ready`
"""

from __future__ import annotations

from raftstate.server.raft import invariants, reads, reconfigure, replication
from raftstate.server.raft.conf_change import encode_conf_change
from raftstate.server.raft.config import Config
from raftstate.server.raft.errors import StepLocalMessage, StepPeerNotFound
from raftstate.server.raft.raft import Raft
from raftstate.server.raft.ready import Ready, SoftState, WriteReport
from raftstate.server.raft.roles import Role
from raftstate.server.raft.storage import payload_bytes
from raftstate.server.raft.types import (
    NONE,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
)

_LOCAL_TYPES = frozenset(
    {
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAP_STATUS,
        MessageType.CHECK_QUORUM,
        MessageType.STORAGE_APPEND,
        MessageType.STORAGE_APPEND_RESP,
        MessageType.STORAGE_APPLY,
        MessageType.STORAGE_APPLY_RESP,
    }
)
_RESPONSE_TYPES = frozenset(
    {
        MessageType.APP_RESP,
        MessageType.VOTE_RESP,
        MessageType.HEARTBEAT_RESP,
        MessageType.READ_INDEX_RESP,
        MessageType.PRE_VOTE_RESP,
    }
)


class RawNode:
    """One Raft node without I/O, clock or threads.

    Args:
        config: settings. The node starts from `config.storage` as a follower.

    Raises:
        ConfigError: the settings are wrong.
        ConfChangeError: the stored configuration can't exist.
        InvariantError: the stored hard state contradicts the stored log.
    """

    def __init__(self, config: Config) -> None:
        self.raft = Raft(config)
        self._soft_state = SoftState(self.raft.lead, self.raft.state)
        self._hard_state = HardState(self.raft.term, self.raft.vote, self.raft.raft_log.committed)
        self.keeps_committed = False
        """While the application sets this, no `Ready` has committed entries. See `take_committed`."""

    # -- inputs

    def tick(self) -> None:
        """Let one tick pass. Raises `InvariantError`."""
        invariants.check_storage(self.raft)
        self.raft.tick()

    def send_heartbeats(self) -> None:
        """As the leader, send heartbeats now, without waiting for the next tick."""
        if self.raft.state is Role.LEADER:
            replication.broadcast_heartbeat(self.raft)

    def announce_commits(self) -> None:
        """Set `Raft.announces_commits`. As the leader, send the commit index that peers may have missed."""
        if not self.raft.announces_commits and self.raft.state is Role.LEADER:
            replication.broadcast_append(self.raft)
        self.raft.announces_commits = True

    def campaign(self) -> None:
        """Stand for election now.

        Does nothing if this node leads, must not lead, or still has to apply a committed configuration
        change.
        """
        self.raft.step(Message(MessageType.HUP))

    def propose(self, data: bytes) -> None:
        """Propose one entry with `data`. If this succeeds, the entry may still not be committed.

        Raises:
            ProposalDropped: the entry was neither appended here nor forwarded to the leader.
        """
        self.propose_entries([data])

    def propose_entries(self, datas: list[bytes]) -> None:
        """Propose entries with these `datas`, in order. Either all are appended or none.

        Raises:
            ProposalDropped: the entries were neither appended here nor forwarded to the leader.
        """
        entries = [Entry(0, 0, EntryType.NORMAL, data) for data in datas]
        self.raft.step(Message(MessageType.PROP, from_=self.raft.id, entries=entries))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a configuration change. If it is not allowed now, the leader appends an empty entry
        instead.

        Raises:
            ProposalDropped: the change was neither appended here nor forwarded to the leader.
        """
        self.raft.step(Message(MessageType.PROP, entries=[encode_conf_change(change)]))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Switch to the configuration that results from `change`, taken from an entry that is now being
        applied.

        Returns:
            The new configuration, to be stored with the applied state.

        Raises:
            ConfChangeError: the change is not valid, and the configuration is unchanged. This is the same on
                every node.
        """
        return reconfigure.apply_conf_change(self.raft, change)

    def step(self, message: Message) -> None:
        """Handle a message from a peer, or from this node after a write. Don't modify it afterwards.

        Raises:
            StepLocalMessage: peers may not send this type of message.
            StepPeerNotFound: the message is a response from a node that is not a member.
            ProposalDropped: the message is a proposal that was neither appended nor forwarded.
            InvariantError: the message contradicts what this node knows for certain.
        """
        kind = message.type
        if kind in _LOCAL_TYPES:
            raise StepLocalMessage(
                f"a {kind.name} is for a node's own use, but came from node {message.from_}"
            )
        if kind in _RESPONSE_TYPES and message.from_ not in self.raft.tracker.progress:
            raise StepPeerNotFound(f"a {kind.name} came from node {message.from_}, which is no member")
        self.raft.step(message)

    def written(self, report: WriteReport) -> None:
        """Take note that the write of a `Ready` is durable. Deliver its `after_write` first, so that a leader
        handles its own acknowledgement while the entries' terms are still in memory.
        """
        raft = self.raft
        if report.index and report.term == raft.term:
            raft.raft_log.unstable.stable_to(report.index, report.log_term)
        if report.snapshot is not None:  # a snapshot is committed, so its report counts in any term
            index = report.snapshot.metadata.index
            raft.raft_log.unstable.stable_snapshot_to(index)
            raft.applied_to(index, [])

    def applied(self, entries: list[Entry]) -> None:
        """Take note that these entries are applied. They are the next of those that were handed out."""
        raft = self.raft
        raft.applied_to(entries[-1].index, entries)
        if raft.uncommitted_bytes:
            raft.uncommitted_bytes = max(0, raft.uncommitted_bytes - payload_bytes(entries))

    def transfer_leader(self, target: int) -> None:
        """Hand leadership over to `target`, a voter.

        Until that is done or an election timeout has passed, proposals are dropped.
        """
        self.raft.step(Message(MessageType.TRANSFER_LEADER, from_=target))

    def step_down(self) -> None:
        """Make a leader become a follower in the same term. On other nodes, this does nothing.

        For a leader that can't acknowledge anything and found no successor. Its followers elect a new leader
        after an election timeout.
        """
        if self.raft.state is Role.LEADER:
            self.raft.become_follower(self.raft.term, NONE)

    def forget_leader(self) -> None:
        """Make a follower forget its leader until it hears from one again. Meanwhile it grants votes at
        once.
        """
        self.raft.step(Message(MessageType.FORGET_LEADER))

    def note_committed(self, index: int, term: int) -> None:
        """Take the word of the leader of `term` that `index` is committed.

        As with a read index, this counts only in that term, and if this log has an entry of that term there.
        Then it matches the leader's log up to `index`.
        """
        if term == self.raft.term and self.raft.state is Role.FOLLOWER:
            self.raft.raft_log.maybe_commit(index, term)

    def read_index(self, context: bytes) -> None:
        """Ask for a read index. The answer is a `ReadState` with this `context`.

        A request may get lost, and changes of leader or membership drop it, so repeat it after a while. A
        member's request carries its present term, which may save the leader its heartbeats (see `reads`).
        """
        entries = [Entry(0, 0, EntryType.NORMAL, context)]
        term = self.raft.term if self.raft.id in self.raft.tracker.progress else 0
        self.raft.step(Message(MessageType.READ_INDEX, log_term=term, entries=entries))

    def read_index_if_alone(self) -> int | None:
        """Return at once what `read_index` would answer on an idle sole voter. None: use that method."""
        return reads.index_if_alone(self.raft)

    def restart_progress(self, node_id: int) -> None:
        """Forget the progress of a learner whose log is now empty, under a new incarnation.

        This is never allowed for a voter, because a commit may depend on what it has acknowledged.

        Raises:
            InvariantError: `node_id` is a voter or not a member.
        """
        reconfigure.restart_progress(self.raft, node_id)

    def report_unreachable(self, node_id: int) -> None:
        """Tell a leader that its messages to `node_id` were probably lost."""
        self.raft.step(Message(MessageType.UNREACHABLE, from_=node_id))

    def report_snapshot(self, node_id: int, ok: bool) -> None:
        """Tell a leader whether its snapshot has arrived at `node_id`.

        This must follow every SNAP message. Otherwise, if the acknowledgement gets lost, that node receives
        nothing more.
        """
        self.raft.step(Message(MessageType.SNAP_STATUS, from_=node_id, reject=not ok))

    # -- outputs

    def has_ready(self) -> bool:
        """Whether `ready` would return anything."""
        raft = self.raft
        if raft.messages or raft.messages_after_append or raft.read_states:
            return True
        log = raft.raft_log
        hard = self._hard_state
        soft = self._soft_state
        unstable = log.unstable
        return (
            hard.commit != log.committed
            or hard.term != raft.term
            or hard.vote != raft.vote
            or soft.lead != raft.lead
            or soft.role is not raft.state
            or (bool(unstable.entries) and unstable.has_next_entries())
            or (unstable.snapshot is not None and not unstable.snapshot_in_progress)
            or (log.applying < log.committed and not self.keeps_committed and log.has_next_committed())
        )

    def ready(self) -> Ready:
        """Return the work that has come up since the last call. Do all of it, because it is not handed out
        again.

        Raises:
            InvariantError: an invariant is violated.
            Damaged: a committed entry can't be read. Nothing was handed out.
        """
        raft = self.raft
        log = raft.raft_log
        hard = self._hard_state
        soft = self._soft_state
        invariants.check(raft, hard)
        unstable = log.unstable
        ready = Ready(messages=raft.messages, read_states=raft.read_states)
        if hard.commit != log.committed or hard.term != raft.term or hard.vote != raft.vote:
            ready.hard_state = HardState(raft.term, raft.vote, log.committed)
        if (
            ready.hard_state
            or raft.messages_after_append
            or unstable.entries
            or unstable.snapshot is not None
            or log.applying != log.committed
        ):
            self._add_storage_work(ready)
        raft.messages = []
        raft.read_states = []
        if soft.lead != raft.lead or soft.role is not raft.state:
            self._soft_state = SoftState(raft.lead, raft.state)
            ready.soft_state = self._soft_state
        return ready

    def take_committed(self) -> list[Entry]:
        """Return the `committed_entries` of a `Ready` now, and leave all other work to the next one.

        Raises as `ready`.
        """
        invariants.check(self.raft, self._hard_state)
        invariants.check_storage(self.raft)
        return self.raft.raft_log.take_committed()

    def _add_storage_work(self, ready: Ready) -> None:
        raft = self.raft
        log = raft.raft_log
        unstable = raft.raft_log.unstable
        invariants.check_storage(raft)
        if log.applying < log.committed and not self.keeps_committed:
            ready.committed_entries = log.take_committed()  # first, because it may fail
        self._hard_state = ready.hard_state or self._hard_state
        ready.after_write, raft.messages_after_append = raft.messages_after_append, []
        if unstable.entries or unstable.snapshot is not None:
            ready.entries, ready.snapshot = unstable.take_next()
        ready.has_write = bool(ready.entries or ready.hard_state or ready.snapshot or ready.after_write)
        if ready.has_write and unstable.entries:
            last = unstable.entries[-1]
            ready.report = WriteReport(raft.term, last.index, last.term, ready.snapshot)
        elif ready.snapshot is not None:
            ready.report = WriteReport(raft.term, snapshot=ready.snapshot)
