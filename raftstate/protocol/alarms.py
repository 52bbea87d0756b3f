"""The kinds of a node's alarms. A kind says what an alarm means for the node's clients."""

from __future__ import annotations

from enum import StrEnum, auto


class AlarmKind(StrEnum):
    """The worst comes first. Statuses carry the values, so they must not change."""

    HALTED = auto()
    WRONG_CLUSTER = auto()
    """The node refuses all clients."""
    NO_READS = auto()
    NO_SPACE = auto()
    """As the leader, the node refuses all writes."""
    LITTLE_SPACE = auto()
    """As the leader, the node refuses puts and new leases."""
    OTHER = auto()


_PHRASES = {
    "halted: ": AlarmKind.HALTED,
    "It refuses clients": AlarmKind.WRONG_CLUSTER,
    "answers no reads": AlarmKind.NO_READS,
    "no reads are answered": AlarmKind.NO_READS,
    "only reads go on": AlarmKind.NO_SPACE,
    "no puts and no new leases": AlarmKind.LITTLE_SPACE,
}


def kind_by_phrase(alarm: str) -> str:
    """Return the kind of an alarm of 0.6.0 or earlier. Those nodes send only a sentence."""
    return next((kind for phrase, kind in _PHRASES.items() if phrase in alarm), AlarmKind.OTHER).value
