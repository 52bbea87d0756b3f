"""The settings of one Raft instance.

May live here: the settings, their defaults, and the check that they fit together. They don't change after
`RawNode` is built.
"""

from __future__ import annotations

import random as random_module
from dataclasses import dataclass, field
from enum import IntEnum

from raftstate.errors import ConfigError
from raftstate.server.raft.storage import NO_LIMIT, Storage
from raftstate.server.raft.types import NONE


class ReadOnlyOption(IntEnum):
    """How a leader confirms a read-index request."""

    SAFE = 0
    """With a round of heartbeats that a quorum answers."""
    LEASE_BASED = 1
    """With the leader's belief that it still leads. This is wrong as soon as clocks drift. Needs
    `check_quorum`.
    """


@dataclass(slots=True)
class Config:
    """The settings of a `RawNode`.

    Sizes are in bytes, times in ticks; `NO_LIMIT` turns a size limit off.
    """

    id: int
    """This node's id. Not 0."""

    storage: Storage
    """Provides the log, the hard state and the configuration. The core only reads it."""

    random: random_module.Random = field(default_factory=random_module.Random)
    """Draws the election timeouts. The same seed and the same inputs give the same run."""

    election_ticks: int = 10
    """A follower that hears nothing from a leader stands for election after this many ticks. The actual
    timeout is drawn from [election_ticks, 2 * election_ticks).
    """

    heartbeat_ticks: int = 1
    """Ticks between a leader's heartbeats. Less than `election_ticks`."""

    applied: int = 0
    """The index up to which the application has durably applied entries. Set it on restart, so that they are
    not handed out again.
    """

    max_message_bytes: int = NO_LIMIT
    """The maximum size of the entries in one append message. A single larger entry is still sent. 0: one
    entry per message.
    """

    max_applying_bytes: int = 0
    """The maximum size of committed entries that are handed out but not yet reported as applied. 0: the same
    as `max_message_bytes`.
    """

    max_uncommitted_bytes: int = 0
    """The maximum payload in the uncommitted tail of a leader's log. Above it, proposals are dropped. 0: no
    limit.
    """

    max_inflight_messages: int = 256
    """The maximum number of append messages in flight to one peer."""

    max_inflight_bytes: int = 0
    """The maximum size of entries in flight to one peer; not less than `max_message_bytes`. 0: no limit."""

    check_quorum: bool = False
    """Whether a leader steps down if it hears from no quorum for an election timeout. Followers that hear
    from a leader then ignore candidates.
    """

    pre_vote: bool = False
    """Whether a node asks for promises of votes before it raises its term (Raft thesis, 9.6)."""

    read_only: ReadOnlyOption = ReadOnlyOption.SAFE
    """How read-index requests are confirmed."""

    disable_proposal_forwarding: bool = False
    """Whether a follower drops proposals instead of forwarding them to its leader."""

    disable_conf_change_validation: bool = False
    """Whether a leader appends configuration changes without checking them against its current configuration.
    Only for applications that serialize and check changes themselves.
    """

    step_down_on_removal: bool = False
    """Whether a leader becomes a follower when it applies its own removal or its demotion to a learner."""

    commit_in_votes: bool = False
    """Whether vote requests and refusals name the sender's last committed entry; see `election.learn_commit`.
    etcd's raft has no such option.
    """

    def validate(self) -> None:
        """Raise `ConfigError` if a setting is invalid, or if two don't fit together."""
        if self.id == NONE:
            raise ConfigError(f"id {self.id} is reserved; choose another", field="id")
        if self.heartbeat_ticks <= 0:
            raise ConfigError(
                f"heartbeat_ticks is {self.heartbeat_ticks}; it must be at least 1", field="heartbeat_ticks"
            )
        if self.election_ticks <= self.heartbeat_ticks:
            raise ConfigError(
                f"election_ticks is {self.election_ticks}; it must be greater than heartbeat_ticks "
                f"({self.heartbeat_ticks})",
                field="election_ticks",
            )
        if self.max_inflight_messages <= 0:
            raise ConfigError(
                f"max_inflight_messages is {self.max_inflight_messages}; it must be at least 1",
                field="max_inflight_messages",
            )
        if 0 < self.max_inflight_bytes < self.max_message_bytes:
            raise ConfigError(
                f"max_inflight_bytes is {self.max_inflight_bytes}; it must be 0 or at least "
                f"max_message_bytes ({self.max_message_bytes})",
                field="max_inflight_bytes",
            )
        if self.read_only is ReadOnlyOption.LEASE_BASED and not self.check_quorum:
            raise ConfigError(
                "lease-based reads need check_quorum; switch it on or use ReadOnlyOption.SAFE",
                field="read_only",
            )
