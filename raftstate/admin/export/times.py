"""Converts times between the lines of an export, which have datetimes and seconds, and the store's ms."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any

import msgspec

from raftstate.models.base import records
from raftstate.models.base.filters import microseconds, moment_of

SECONDS_MAX = 1e11
Moment = Annotated[datetime, msgspec.Meta(tz=True)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=SECONDS_MAX)]


def ms_of(moment: datetime | None) -> int:
    """Return a moment in ms since 1970; None: now."""
    return records.now_ms() if moment is None else microseconds(moment) // 1_000


def at_ms(time_ms: int) -> datetime:
    """Return a time in ms since 1970 as a moment."""
    return moment_of(1_000 * time_ms)


def keep_fields(keep_ms: int, until_ms: int) -> dict[str, Any]:
    """Return the fields `keep` and `expires_at` of a line. 0: none."""
    keep = min(keep_ms / 1_000, SECONDS_MAX)  # an edited `expires_at` can lie further ahead
    return {"keep": keep or None, "expires_at": at_ms(until_ms) if until_ms else None}


def deadline_of(line: Any) -> tuple[int, int]:
    """Return (keep_ms, until_ms) of a line; see `keep_fields` and `Line.with_deadline`."""
    until_ms = 0 if line.expires_at is None else max(ms_of(line.expires_at), 1)
    return max(round(1_000 * line.keep), 1) if line.keep else 0, until_ms
