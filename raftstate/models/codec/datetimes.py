"""Recognizes dates and datetimes even if a test has replaced these names.

Tests that freeze the clock replace the name `datetime` in every module by a class of their own. But they
can't change the class of an existing value. So this module takes the real class from a datetime that msgspec
has made.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from operator import attrgetter
from typing import Annotated, Any, TypeGuard
from zoneinfo import ZoneInfo

import msgspec

_EPOCH: datetime = msgspec.msgpack.decode(b"\xd6\xff\x00\x00\x00\x00")
DATETIMES: tuple[type[datetime]] = (type(_EPOCH),)
"""The real class, as `isinstance` and msgspec need it."""
DATES: tuple[type[date]] = (type(_EPOCH.date()),)
_ARGUMENTS = attrgetter("year", "month", "day", "hour", "minute", "second", "microsecond", "tzinfo")
"""Returns the positional arguments that make a copy of a datetime."""


class KeepZone:
    """The same as `datetime`, which keeps its time zone. Only for a value that was stored without its offset
    is there a difference: it comes back in its zone with this annotation, and else in UTC.
    """


ZonedDatetime = Annotated[datetime, KeepZone()]


def zone_of(value: datetime) -> list[str]:
    """Return the arguments of `in_zone` for a datetime; none if it is naive or in UTC."""
    if value.tzinfo is UTC or (offset := value.utcoffset()) is None:
        return []
    offset_s = str(offset.total_seconds())
    name = getattr(value.tzinfo, "key", None) or offset_s
    return [] if name in ("UTC", "0.0") else [name, offset_s]


def in_zone(value: datetime, name: str, offset_s: str | None = None) -> datetime:
    """Return the same instant in a zone. `name`: the zone's key, or else its offset in seconds.

    The offset tells an hour that the clocks have skipped, such as 02:30, from the same instant at 03:30.
    """
    zoned = value.astimezone(_zone(name))
    if offset_s is None or zoned.utcoffset() == _zone(offset_s).utcoffset(None):
        return zoned
    on_clock = value.astimezone(_zone(offset_s))
    readings = (on_clock.replace(tzinfo=zoned.tzinfo, fold=fold) for fold in (0, 1))
    # None fits if the zone's rules have changed since. Then the instant counts.
    return next((each for each in readings if each.utcoffset() == on_clock.utcoffset()), zoned)


@lru_cache(maxsize=1_024)
def _zone(name: str) -> tzinfo:
    return ZoneInfo(name) if name[0].isalpha() else timezone(timedelta(seconds=float(name)))


def is_datetime(value: object) -> TypeGuard[datetime]:
    """Return whether the value is a datetime, including subclasses."""
    return isinstance(value, type(_EPOCH))


def is_date(value: object) -> TypeGuard[date]:
    """Return whether the value is a date or a datetime, including subclasses."""
    return isinstance(value, type(_EPOCH.date()))


def real_datetime(value: datetime) -> datetime:
    """Convert an instance of a subclass to a plain datetime.

    Raises:
        ValueError: it can't be converted, because it is no date at all (as pandas.NaT) or is more precise.
    """
    if type(value) is type(_EPOCH):
        return value
    try:
        real = type(_EPOCH)(*_ARGUMENTS(value), fold=value.fold)
    except TypeError:
        raise ValueError("it has no date; save None") from None
    if value == real:
        return real
    raise ValueError("it is more precise than a datetime; round it to microseconds, or convert it to a str")


def real_date(value: date) -> date:
    """Convert an instance of a subclass to a plain date."""
    return _EPOCH.date().replace(value.year, value.month, value.day)


def to_date_subclass(kind: Any, value: object) -> object:
    """Convert a saved value to `kind` if that is a subclass of date or datetime. Otherwise return it
    unchanged.

    Dates are saved as text in ISO 8601.
    """
    if not isinstance(kind, type) or not issubclass(kind, type(_EPOCH.date())):
        return value
    if is_datetime(value):
        make: Any = kind
        return make(*_ARGUMENTS(value), fold=value.fold)
    if isinstance(value, str):
        day = type(_EPOCH.date()).fromisoformat(value)
        return kind(day.year, day.month, day.day)
    return value
