"""The core's interface: inputs are method calls, and all output is in `Ready`.

May live here: translating calls into messages, and keeping track of what was handed out. Not safe for
concurrent use.

      while running:
          node.tick() | node.step(message) | node.propose(data) | ...
          if node.has_ready():
              handle(node.ready())            # see `raftstate.server.raft.ready`
              node.advance()                  # synchronous mode only
"""

from __future__ import annotations

from raftstate.errors import InvariantError
from raftstate.server.raft import invariants, reads, reconfigure, replication
from raftstate.server.raft.conf_change import encode_conf_change
from raftstate.server.raft.config import Config
from raftstate.server.raft.errors import StepLocalMessage, StepPeerNotFound
from raftstate.server.raft.raft import Raft
from raftstate.server.raft.ready import (
    Ready,
    SoftState,
    storage_append,
    storage_append_response,
    storage_apply,
    storage_apply_response,
)
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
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
_LOCAL_THREADS = (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD)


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
        self._async = config.async_storage_writes
        self._soft_state = SoftState(self.raft.lead, self.raft.state)
        self._hard_state = HardState(self.raft.term, self.raft.vote, self.raft.raft_log.committed)
        self._steps_on_advance: list[Message] = []
        self._advance_due = False

    # -- inputs

    def tick(self) -> None:
        """Let one tick pass."""
        self.raft.tick()

    def send_heartbeats(self) -> None:
        """As the leader, send heartbeats now, without waiting for the next tick."""
        if self.raft.state is Role.LEADER:
            replication.broadcast_heartbeat(self.raft)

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
        """Handle a message from a peer, or a response from a storage thread. Don't modify the message
        afterwards.

        Raises:
            StepLocalMessage: peers may not send this type of message.
            StepPeerNotFound: the message is a response from a node that is not a member.
            ProposalDropped: the message is a proposal that was neither appended nor forwarded.
            InvariantError: the message contradicts what this node knows for certain.
        """
        kind = message.type
        if message.from_ not in _LOCAL_THREADS:
            if kind in _LOCAL_TYPES:
                raise StepLocalMessage(
                    f"a {kind.name} is for a node's own use, but came from node {message.from_}"
                )
            if kind in _RESPONSE_TYPES and message.from_ not in self.raft.tracker.progress:
                raise StepPeerNotFound(f"a {kind.name} came from node {message.from_}, which is no member")
        self.raft.step(message)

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
        # This is called at every turn, and usually there is nothing, so the cheap checks come first.
        log = raft.raft_log
        unstable = log.unstable
        return (
            (bool(unstable.entries) and unstable.has_next_entries())
            or self._hard_state_changed()
            or self._soft_state_changed()
            or (unstable.snapshot is not None and unstable.next_snapshot() is not None)
            or (log.applying < log.committed and log.has_next_committed(not self._async))
        )

    def ready(self) -> Ready:
        """Return the work that has come up since the last call. Do all of it, because it is not handed out
        again.

        Raises:
            InvariantError: an invariant is violated, or `advance` should have been called first.
        """
        if self._advance_due:
            raise InvariantError(f"node {self.raft.id}: ready() called twice without advance()")
        raft = self.raft
        invariants.check(raft, self._hard_state)
        ready = self._collect()
        if self._async:
            if ready.entries or ready.hard_state or ready.snapshot or raft.messages_after_append:
                ready.messages.append(storage_append(raft, ready))
            if ready.committed_entries:
                ready.messages.append(storage_apply(raft, ready.committed_entries))
        else:
            self._defer_own_messages(ready)
        self._accept(ready)
        return ready

    def advance(self) -> None:
        """Report that the last `Ready` is stored and applied. Only in synchronous mode.

        Raises:
            InvariantError: storage is asynchronous. Then the responses to the storage messages replace this
                call.
        """
        if self._async:
            raise InvariantError(f"node {self.raft.id}: advance() called in asynchronous mode")
        self._advance_due = False
        steps, self._steps_on_advance = self._steps_on_advance, []
        for message in steps:
            self.raft.step(message)

    def _collect(self) -> Ready:
        raft = self.raft
        log = raft.raft_log
        ready = Ready(
            entries=log.unstable.next_entries(),
            committed_entries=log.next_committed(not self._async),
            messages=raft.messages,
            read_states=raft.read_states,
            snapshot=log.unstable.next_snapshot(),
        )
        if self._soft_state_changed():
            ready.soft_state = SoftState(raft.lead, raft.state)
        if self._hard_state_changed():
            ready.hard_state = HardState(raft.term, raft.vote, log.committed)
        ready.must_sync = (
            bool(ready.entries) or raft.term != self._hard_state.term or raft.vote != self._hard_state.vote
        )
        return ready

    def _defer_own_messages(self, ready: Ready) -> None:
        raft = self.raft
        self._advance_due = True
        for message in raft.messages_after_append:
            (self._steps_on_advance if message.to == raft.id else ready.messages).append(message)
        response = storage_append_response(raft, ready)
        if response is not None:
            self._steps_on_advance.append(response)
        if ready.committed_entries:
            self._steps_on_advance.append(storage_apply_response(raft, ready.committed_entries))

    def _accept(self, ready: Ready) -> None:
        raft = self.raft
        raft.messages = []
        raft.messages_after_append = []
        raft.read_states = []
        if ready.soft_state is not None:
            self._soft_state = ready.soft_state
        if ready.hard_state is not None:
            self._hard_state = ready.hard_state
        raft.raft_log.unstable.accept_in_progress()
        if ready.committed_entries:
            raft.raft_log.accept_applying(ready.committed_entries, not self._async)

    def _soft_state_changed(self) -> bool:
        return self._soft_state.lead != self.raft.lead or self._soft_state.role is not self.raft.state

    def _hard_state_changed(self) -> bool:
        old, raft = self._hard_state, self.raft
        return old.commit != raft.raft_log.committed or old.term != raft.term or old.vote != raft.vote
