"""The data types of the core: log entries, messages, hard state and membership.

They are msgspec Structs, and peers send `Message` exactly as it is. `array_like` keeps the encoding small,
but makes the order of the fields part of the peer protocol. So new fields go at the end, with a default.

May live here: data, without any logic of the protocol. Names follow the Raft paper and etcd's raft.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

NONE = 0
"""An id that no node has."""


class EntryType(IntEnum):
    """The kind of data in an entry."""

    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class Entry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One record of the replicated log."""

    index: int
    term: int
    type: EntryType = EntryType.NORMAL
    data: bytes = b""


class HardState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state that must survive a restart. All zero: nothing was saved yet."""

    term: int = 0
    vote: int = NONE
    commit: int = 0


class ConfState(msgspec.Struct, array_like=True, frozen=True):
    """A configuration in its stored form, with ids in ascending order. It is joint if `voters_outgoing` is
    not empty.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    def all_ids(self) -> set[int]:
        """Return the ids of all voters and learners, in both halves of a joint configuration."""
        return {*self.voters, *self.voters_outgoing, *self.learners, *self.learners_next}


class SnapshotMetadata(msgspec.Struct, array_like=True, frozen=True):
    """The last entry that a snapshot covers, and the configuration at that entry."""

    conf_state: ConfState = ConfState()
    index: int = 0
    term: int = 0


class Snapshot(msgspec.Struct, array_like=True, frozen=True):
    """The state at one index. `data` belongs to the application, and may only refer to the real data."""

    data: bytes = b""
    metadata: SnapshotMetadata = SnapshotMetadata()


class MessageType(IntEnum):
    """Kinds of messages, by etcd's names and numbers."""

    HUP = 0
    BEAT = 1
    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23


class Message(msgspec.Struct, array_like=True):
    """A message to a node. `type` decides which fields are used.

    The core uses neither `vote` nor `responses`, but their positions are part of the peer protocol. In
    READ_INDEX, `log_term` is the term in which the sender asked. In vote requests and refusals, `commit` and
    `commit_term` name the sender's last committed entry. Heartbeats and their answers carry measurements in
    fields that the core ignores there (`node.consensus.heartbeat_codec`).
    """

    type: MessageType
    to: int = NONE
    from_: int = NONE
    term: int = 0
    log_term: int = 0
    index: int = 0
    entries: list[Entry] = []
    commit: int = 0
    vote: int = NONE
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""
    responses: list[Message] = []
    commit_term: int = 0


class ReadState(msgspec.Struct, frozen=True):
    """The answer to a read-index request: reads with this `context` may run once `index` is applied."""

    index: int
    context: bytes


class ConfChangeType(IntEnum):
    """The kind of a membership change for one node."""

    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(IntEnum):
    """How a change enters and leaves a joint configuration."""

    AUTO = 0
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2


class ConfChangeSingle(msgspec.Struct, array_like=True, frozen=True):
    """One step of a change."""

    type: ConfChangeType
    node_id: int


class ConfChange(msgspec.Struct, array_like=True, frozen=True):
    """The simple, one-node form (etcd's v1)."""

    type: ConfChangeType
    node_id: int
    context: bytes = b""


class ConfChangeV2(msgspec.Struct, array_like=True, frozen=True):
    """The general form. Without changes and with AUTO, it ends a joint configuration."""

    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""
