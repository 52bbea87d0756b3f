"""Encodes the measurements that travel in heartbeats and their answers.

They use fields of `Message` that the core ignores in these two types. So they cost no messages, and releases
that don't know a measurement ignore it and send 0. The choice of fields is part of the peer protocol.

`round_trips`, `lag` and `pace` take the measurements. Safety never depends on them.
"""

from __future__ import annotations

from raftstate.server.raft.types import Message

TIME_UNIT_NS = 1_000
"""Times travel as whole microseconds, rounded down."""


class _View:
    """Reads and writes the measurements in a message."""

    __slots__ = ("message",)

    def __init__(self, message: Message) -> None:
        self.message = message


class _Field:
    """A number that travels in the message's field `name`, as a multiple of `unit`."""

    def __init__(self, name: str, unit: int = 1) -> None:
        self._name = name
        self._unit = unit

    def __get__(self, view: _View, _owner: type) -> int:
        count: int = getattr(view.message, self._name)
        return count * self._unit

    def __set__(self, view: _View, value: int) -> None:
        setattr(view.message, self._name, value // self._unit)


class Heartbeat(_View):
    """The leader's measurements in a HEARTBEAT."""

    __slots__ = ()

    sent_ns = _Field("index", TIME_UNIT_NS)
    """When it was sent, by the leader's clock; 0: it is not timed."""
    confirmation_ns = _Field("log_term", TIME_UNIT_NS)
    """The least time in which the leader can confirm a read at this follower. Only in a timed heartbeat."""
    applied_index = _Field("reject_hint")
    """The leader's applied index; 0: no report."""


class HeartbeatAnswer(_View):
    """A follower's measurements in a HEARTBEAT_RESP."""

    __slots__ = ()

    echo_ns = _Field("index", TIME_UNIT_NS)
    """The heartbeat's `sent_ns`."""
    late_ns = _Field("log_term", TIME_UNIT_NS)
    """How late the follower's event loop has been recently. Only with an echo."""
    applied_index = _Field("commit")
    """The follower's applied index; 0: no report."""
    applying_ns = _Field("reject_hint", TIME_UNIT_NS)
    """Its longest time for applying since the previous answer."""
    log_write_ns = _Field("vote", TIME_UNIT_NS)
    """The longest of its last log writes, at least `TIME_UNIT_NS`; 0: no report."""

    @property
    def may_lead(self) -> bool:
        """False if the follower would decline leadership because of its health."""
        return not self.message.reject

    @may_lead.setter
    def may_lead(self, value: bool) -> None:
        self.message.reject = not value
