"""The times of cron expressions."""

from __future__ import annotations

from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from raftstate.errors import InvalidArgumentError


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
        times_ms = (int(each.timestamp()) * 1_000 for each in CronSim(cron, after))
        return next(each for each in times_ms if each > after_ms)
    except (CronSimError, StopIteration) as error:
        raise InvalidArgumentError(
            f"cron must have minute, hour, day, month and weekday, such as '0 7 * * 1', got {cron!r:.80}:"
            f" {str(error).lower() or 'that time never comes'}",
            field="cron",
        ) from None
