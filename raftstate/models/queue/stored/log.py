"""The lines of a job's log."""

from __future__ import annotations

from datetime import datetime

import msgspec

from raftstate.models.base.filters import time_of
from raftstate.models.base.records import now_ms
from raftstate.models.codec import codec


class LogLine(msgspec.Struct, frozen=True):
    """A line of a job's log. `attempt`: the job's `tries` when it wrote the line."""

    message: str
    level: str
    type: str
    attempt: int
    at: datetime


def encode_line(message: str, level: str, type: str, attempt: int) -> bytes:
    """Return the row of a line that is written now."""
    return codec.encode([str(message), str(level), str(type), attempt, now_ms()], "message")


def line_of(raw: bytes) -> LogLine:
    """Return the line in a row. Raises DataLossError."""
    message, level, type, attempt, at_ms = codec.decode_row(raw, tuple[str, str, str, int, int], "a log")
    return LogLine(message, level, type, attempt, time_of(at_ms))
