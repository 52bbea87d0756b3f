"""Filters for lists: a period of time, and metadata."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, TypeVar

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.tuples import pack, span_behind
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import is_datetime

T = TypeVar("T")

MICROSECOND = timedelta(microseconds=1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MOMENT_FORMS = "a time such as 2026-01-12T09:30 (UTC, unless it names a zone), or an age such as 90m or 7d"
_UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


def check_moment(moment: datetime | None, field: str) -> None:
    """Raise InvalidArgumentError unless this is None or a datetime with a time zone."""
    if moment is not None and not (is_datetime(moment) and moment.tzinfo is not None):
        raise InvalidArgumentError(
            f"{field} must be a datetime with a time zone, as datetime.now(UTC), got {moment!r:.80}",
            field=field,
        )


class Period(NamedTuple):
    """The moments from `since` on, and before `until`. None: no limit on that side."""

    since: datetime | None = None
    until: datetime | None = None

    def checked(self) -> Period:
        """Return this. Raises InvalidArgumentError if a limit is no datetime with a time zone."""
        check_moment(self.since, "since")
        check_moment(self.until, "until")
        return self

    @property
    def is_open(self) -> bool:
        """Whether it has no limit."""
        return self.since is None and self.until is None

    def has(self, moment: datetime) -> bool:
        """Return whether a moment is in the period."""
        return (self.since is None or self.since <= moment) and (self.until is None or moment < self.until)

    def span(self, prefix: bytes) -> tuple[bytes, bytes]:
        """Return [start, end) of the period in a list whose keys continue with the negated time in µs."""
        start, end = span_behind(prefix)
        if self.until is not None:
            start = prefix + pack((1 - microseconds(self.until),))
        if self.since is not None:
            end = prefix + pack((1 - microseconds(self.since),))
        return start, end


class Selection(NamedTuple):
    """The arguments `since`, `until` and `newest_first` of a list."""

    period: Period = Period()
    newest_first: bool = False

    @classmethod
    def of(cls, since: datetime | None, until: datetime | None, newest_first: bool) -> Selection:
        """Return these arguments. Raises InvalidArgumentError."""
        return cls(Period(since, until).checked(), newest_first)

    @property
    def needs_times(self) -> bool:
        """Whether it looks at the times of objects."""
        return self.newest_first or not self.period.is_open

    async def among(self, objects: AsyncIterator[tuple[T, datetime | None]]) -> AsyncIterator[T]:
        """Yield the selected objects. Each comes with its time; None: it has none. Sorting reads them all."""
        found: list[tuple[T, datetime]] = []
        async for obj, at in objects:
            if self.period.is_open or (at is not None and self.period.has(at)):
                if self.newest_first:
                    found.append((obj, at or _EPOCH))
                else:
                    yield obj
        for obj, _ in sorted(found, key=lambda each: each[1], reverse=True):
            yield obj


ALL = Selection()


def seconds_of(text: str) -> float | None:
    """Return an age such as 90m in seconds; None: this is no age."""
    age = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text)
    return None if age is None else float(age[1]) * _UNITS_S[age[2]]


def parse_moment(text: str | None, option: str) -> datetime | None:
    """Return the moment that somebody has typed for an option. Raises InvalidArgumentError."""
    if text is None:
        return None
    try:
        if (seconds := seconds_of(text)) is not None:
            return datetime.now(UTC) - timedelta(seconds=seconds)
        moment = datetime.fromisoformat(text)
        return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise InvalidArgumentError(
            f"{option} takes {MOMENT_FORMS}; got {text!r:.80}", field=option.lstrip("-")
        ) from None


def microseconds(moment: datetime) -> int:
    """Return a moment in microseconds since 1970."""
    return (moment.astimezone(UTC) - _EPOCH) // MICROSECOND


def moment_of(time_us: int) -> datetime:
    """Return the datetime for a time in microseconds since 1970. This is the inverse of `microseconds`."""
    return _EPOCH + time_us * MICROSECOND


def wanted_metadata(metadata: Mapping[Any, Any] | None) -> dict[Any, Any]:
    """Return a filter as plain data, which is how metadata comes back. Raises InvalidArgumentError."""
    if metadata is not None and not isinstance(metadata, Mapping):
        raise InvalidArgumentError(
            f'metadata must be a dict of what to look for, as {{"user": "ann"}}; got {metadata!r:.80}',
            field="metadata",
        )
    wanted: dict[Any, Any] = codec.decode(codec.encode(dict(metadata or {}), "metadata"))
    return wanted


def has_metadata(metadata: object, wanted: Mapping[Any, Any]) -> bool:
    """Return whether metadata has all these keys with these values."""
    given = metadata if isinstance(metadata, dict) else {}
    return all(key in given and given[key] == value for key, value in wanted.items())


def ms_of(moment: datetime) -> int:
    """Return a moment in ms since 1970. Unlike `microseconds`, this takes `datetime.max` in any zone."""
    return round(moment.timestamp() * 1_000_000) // 1_000


def time_of(ms: int) -> datetime:
    """Return a time in ms since 1970 as a datetime."""
    return datetime.fromtimestamp(ms / 1_000, UTC)
