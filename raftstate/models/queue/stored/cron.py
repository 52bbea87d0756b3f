"""The times of cron expressions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from raftstate.errors import InvalidArgumentError

_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FIELDS = (
    ("minute", (60,)),
    ("hour", (60,)),
    ("day", (24,)),
    ("month", (28, 29, 30, 31)),
    ("year", (12,)),
    ("week", (7,)),
)
"""For each of six fields: the period in which it begins anew, and how many values that may have."""
_MINUTE = datetime(2000, 1, 1, tzinfo=UTC)
"""Any minute."""
_STEP = re.compile(r"(?:(\d+)-(\d+)|\*|\w+)/(\d+)")


def next_ms(cron: str, zone: str, after_ms: int) -> int:
    """Return the first time of a cron expression after a moment, both in ms since 1970.

    Raises InvalidArgumentError if the expression or the time zone is wrong.
    """
    try:
        after = datetime.fromtimestamp(after_ms // 1_000, ZoneInfo(zone))
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise InvalidArgumentError(
            f"zone must be the name of a time zone, such as 'Europe/Berlin', got {zone!r:.80}", field="zone"
        ) from None
    try:
        if not isinstance(cron, str):
            raise CronSimError("It is no str")
        # When the clocks go back, a time of day comes twice, and the first one may be over.
        times_ms = _times_ms(_NICKNAMES.get(cron.strip().lower(), cron), after)
        return next(each for each in times_ms if each > after_ms)
    except (CronSimError, StopIteration, ValueError) as error:
        if isinstance(error, StopIteration) or _is_valid_in_other_months(cron, after):
            raise InvalidArgumentError(
                f"cron {cron!r:.80} names a date that never comes; check its day and month. For the last day"
                " of a month, write L as the day",
                field="cron",
            ) from None
        rule = "cron must have minute, hour, day, month and weekday (0-7; 1 is Monday), such as '0 7 * * 1',"
        if isinstance(cron, str) and len(cron.split()) == 6:
            rule = (
                "cron with six fields must have second, minute, hour, day, month and weekday (0-7; 1 is"
                " Monday; * for any), such as '0 0 7 * * 1',"
            )
        raise InvalidArgumentError(
            f"{rule} or be one of {', '.join(_NICKNAMES)}; got {cron!r:.80}: {str(error).lower()}",
            field="cron",
        ) from None


def _times_ms(cron: str, after: datetime) -> Iterator[int]:
    """Yield the times of an expression, from the minute of `after` on.

    cronsim has its rule for changes of the clocks only for five fields. So it gets those, and this adds the
    seconds.
    """
    fields = cron.split()
    seconds = [0]
    if len(fields) == 6:
        of_a_minute = CronSim(f"{fields.pop(0)} * * * * *", _MINUTE - timedelta(seconds=1))
        seconds = [each.second for each in takewhile(lambda each: each.minute == 0, of_a_minute)]
    for minute in CronSim(" ".join(fields), datetime.fromtimestamp(after.timestamp() - 60, after.tzinfo)):
        yield from ((int(minute.timestamp()) + second) * 1_000 for second in seconds)


def _is_valid_in_other_months(cron: object, after: datetime) -> bool:
    """Return whether an expression's only fault is a day that its month lacks, as with February 31."""
    fields = cron.split() if isinstance(cron, str) else []
    if len(fields) < 5:
        return False
    *times, day, month, weekday = fields
    try:
        CronSim(" ".join([*times, day, "*", weekday]), after)
        CronSim(" ".join([*times, "*", month, weekday]), after)
    except (CronSimError, ValueError):
        return False
    return True


def doubt_about(cron: str, zone: str, after_ms: int) -> str | None:
    """Return a warning for a valid expression that may not mean what its author thinks; None: it is clear."""
    fields = cron.split()
    doubts = []
    if len(fields) == 6:
        doubts.append(
            "has six fields, and the first is the second. If you meant the last field as the second or the"
            " year, leave it out"
        )
    for field, (period, sizes) in zip(fields, _FIELDS[-len(fields) :], strict=True):
        doubts += [
            f"has the step {term}, which does not fit its field: it begins anew each {period}, so it is no"
            " interval. List the values that you mean, or let one job sleep in a loop"
            for term in field.split(",")
            if _misses_its_interval(term, sizes)
        ]
    if not doubts:
        return None
    times = []
    for _ in range(3):
        after_ms = next_ms(cron, zone, after_ms)
        times.append(datetime.fromtimestamp(after_ms // 1_000, ZoneInfo(zone)).isoformat(" "))
    return f"cron {cron!r} {'. It also '.join(doubts)}. Its next times are {', '.join(times)} ({zone})"


def _misses_its_interval(term: str, sizes: tuple[int, ...]) -> bool:
    """Return whether a term has a step that leaves uneven gaps, or that its range has no room for."""
    match = _STEP.fullmatch(term)
    if match is None:
        return False
    low, high, step = match.groups()
    if low is not None:
        return int(step) > max(1, int(high) - int(low)) and (int(step),) != sizes
    return any(size % int(step) for size in sizes)
