"""Encodes the measurements that travel in heartbeats and their answers.

They use fields of `Message` that the core ignores in these two types. So they cost no messages. The
choice of fields is part of the peer protocol.

`round_trips`, `lag`, `stalls` and `flow.lag_limit` take the measurements. Safety never depends on them.
"""

from __future__ import annotations

import msgspec

from raftstate.server.raft.types import Message

TIME_UNIT_NS = 1_000
"""Times travel as whole microseconds, rounded down."""


class Heartbeat(msgspec.Struct, gc=False):
    """The leader's measurements in a HEARTBEAT."""

    sent_ns: int = 0
    """When it was sent, by the leader's clock; 0: it is not timed."""
    confirmation_ns: int = 0
    """The least time in which the leader can confirm a read at this follower. Only in a timed heartbeat."""
    applied_index: int = 0
    """The leader's applied index; 0: no report."""

    @classmethod
    def read(cls, message: Message) -> Heartbeat:
        """Return the measurements in a message."""
        return cls(message.index * TIME_UNIT_NS, message.log_term * TIME_UNIT_NS, message.reject_hint)

    def write(self, message: Message) -> None:
        """Put the measurements into a message."""
        message.index = self.sent_ns // TIME_UNIT_NS
        message.log_term = self.confirmation_ns // TIME_UNIT_NS
        message.reject_hint = self.applied_index


class HeartbeatAnswer(msgspec.Struct, gc=False):
    """A follower's measurements in a HEARTBEAT_RESP."""

    echo_ns: int = 0
    """The heartbeat's `sent_ns`."""
    late_ns: int = 0
    """How late the follower's event loop has been recently. Only with an echo."""
    applied_index: int = 0
    """The follower's applied index; 0: no report."""
    applying_ns: int = 0
    """Its longest time for applying since its previous report."""
    log_write_ns: int = 0
    """The longest of its last log writes, at least `TIME_UNIT_NS`; 0: no report."""
    may_lead: bool = True
    """False if the follower would decline leadership because of its health."""
    is_unasked: bool = False
    """Whether it follows a large entry, and no heartbeat (`flow.lag_limit`). It travels as a `late_ns`
    without an echo.
    """

    @classmethod
    def read(cls, message: Message) -> HeartbeatAnswer:
        """Return the measurements in a message."""
        return cls(
            message.index * TIME_UNIT_NS,
            message.log_term * TIME_UNIT_NS,
            message.commit,
            message.reject_hint * TIME_UNIT_NS,
            message.vote * TIME_UNIT_NS,
            not message.reject,
            bool(message.log_term) and not message.index,
        )

    def write(self, message: Message) -> None:
        """Put the measurements into a message."""
        message.index = self.echo_ns // TIME_UNIT_NS
        message.log_term = self.late_ns // TIME_UNIT_NS or int(self.is_unasked)
        message.commit = self.applied_index
        message.reject_hint = self.applying_ns // TIME_UNIT_NS
        message.vote = self.log_write_ns // TIME_UNIT_NS
        message.reject = not self.may_lead
