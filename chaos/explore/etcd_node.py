"""Gives the core the two interfaces of etcd's raft, which etcd's transcripts use.

The asynchronous one makes storage work into messages. So a schedule can delay the disk and the applier as it
delays the network. Each of these two receivers handles its messages in order, and passes on their `responses`
when the work is done. With the synchronous one, the caller does all the work of a `Ready`, and then calls
`advance`.
"""

from __future__ import annotations

import msgspec

from raftstate.server.raft.config import Config
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.ready import Ready, WriteReport
from raftstate.server.raft.types import Message, MessageType

LOCAL_APPEND_THREAD = (1 << 64) - 1
"""The receiver of STORAGE_APPEND. In that message, `term`, `vote` and `commit` carry the hard state."""
LOCAL_APPLY_THREAD = (1 << 64) - 2
"""The receiver of STORAGE_APPLY."""


class EtcdReady(Ready):
    """A `Ready` whose `messages` include all others."""

    must_sync: bool = False
    """Whether the write must be durable before the messages leave. Not for a commit index alone."""


class EtcdNode(RawNode):
    """A core. It only translates, and decides nothing."""

    def __init__(self, config: Config, *, async_storage_writes: bool = False) -> None:
        super().__init__(config)
        self.is_async = async_storage_writes
        self._steps_on_advance: list[Message] = []

    def step(self, message: Message) -> None:
        """Handle a peer's message, or a response of the storage."""
        if message.from_ == LOCAL_APPEND_THREAD:
            self.written(WriteReport(message.term, message.index, message.log_term, message.snapshot))
        elif message.from_ == LOCAL_APPLY_THREAD:
            self.applied(message.entries)
        else:
            super().step(message)

    def has_ready(self) -> bool:
        """Whether `ready` would return anything."""
        self._allow_unstable()
        return super().has_ready()

    def ready(self) -> EtcdReady:
        """Return the work that has come up since the last call."""
        self._allow_unstable()
        before, node_id = self._hard_state, self.raft.id
        ready = super().ready()
        messages, written, applied = list(ready.messages), list(ready.after_write), []
        if (report := ready.report) is not None:
            response = Message(MessageType.STORAGE_APPEND_RESP, node_id, LOCAL_APPEND_THREAD, report.term)
            response.index, response.log_term = report.index, report.log_term
            response.snapshot = report.snapshot
            written.append(response)
        if entries := ready.committed_entries:
            applied = [Message(MessageType.STORAGE_APPLY_RESP, node_id, LOCAL_APPLY_THREAD, entries=entries)]
        if not self.is_async:
            messages += [each for each in written if each.to != node_id]
            self._steps_on_advance += [each for each in written + applied if each.to == node_id]
        if self.is_async and ready.has_write:
            write = Message(MessageType.STORAGE_APPEND, LOCAL_APPEND_THREAD, node_id, responses=written)
            write.entries, write.snapshot = ready.entries, ready.snapshot
            if ready.hard_state is not None:
                write.term, write.vote, write.commit = msgspec.structs.astuple(ready.hard_state)
            messages.append(write)
        if self.is_async and entries:
            kind = MessageType.STORAGE_APPLY
            messages.append(Message(kind, LOCAL_APPLY_THREAD, node_id, entries=entries, responses=applied))
        return EtcdReady(
            ready.soft_state,
            ready.hard_state,
            ready.read_states,
            ready.entries,
            ready.snapshot,
            ready.committed_entries,
            messages,
            must_sync=bool(ready.entries) or (before.term, before.vote) != (self.raft.term, self.raft.vote),
        )

    def advance(self) -> None:
        """Report that the last `Ready` is stored and applied. Only with the synchronous interface."""
        steps, self._steps_on_advance = self._steps_on_advance, []
        for message in steps:
            (self.step if message.from_ != message.to else self.raft.step)(message)

    def _allow_unstable(self) -> None:
        if not self.is_async:  # the caller writes entries before it applies them
            self.raft.raft_log.applies_unstable = True
