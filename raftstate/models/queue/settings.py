"""Checks the settings of a queue; see `AsyncClient.queue`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import check_whole
from raftstate.models.queue.stored.adding import queue_name, seconds
from raftstate.models.queue.stored.record import Rules
from raftstate.models.queue.stored.retention import KEEP_S
from raftstate.protocol.limits import check_count, check_flag

Rate = tuple[int, float | timedelta]
"""So many starts in a period."""

_COUNT_MAX = 1 << 31


class Settings(NamedTuple):
    """A queue's name as it was given, its rules, and those fields of `QueueLimits` that were given."""

    name: str
    rules: Rules
    limits: dict[str, Any]

    @classmethod
    def of(
        cls,
        name: str,
        retries: int,
        wait: float | timedelta,
        timeout: float | timedelta | None,
        keep: float | timedelta | None,
        keep_dead: float | timedelta,
        strict: bool,
        limits: dict[str, Any],
    ) -> Settings:
        """Return the settings for these arguments. Raises InvalidArgumentError."""
        plain = queue_name(name)
        check_whole(retries, "retries", 0)
        check_flag(strict, "strict")
        timeout_s = None if timeout is None else seconds(timeout, "timeout")
        kept_s = KEEP_S if keep is None else seconds(keep, "keep"), seconds(keep_dead, "keep_dead")
        rules = Rules(plain, retries, seconds(wait, "wait"), timeout_s, *kept_s, strict)
        return cls(name, rules._replace(has_keep=keep is not None), limits)


def given_limits(
    limit: int | None,
    rate: Rate | None,
    limit_per_key: int | None,
    rate_per_key: Rate | None,
    fair: bool | None,
) -> dict[str, Any]:
    """Return the fields of `QueueLimits` that are not None. Raises InvalidArgumentError."""
    given: dict[str, Any] = {}
    for field, number in (("limit", limit), ("limit_per_key", limit_per_key)):
        if number is not None:
            given[field] = check_count(number, field, 1, _COUNT_MAX)
    for field, given_rate in (("rate", rate), ("rate_per_key", rate_per_key)):
        if given_rate is not None:
            given[field] = _checked_rate(given_rate, field)
    if fair is not None:
        check_flag(fair, "fair")
        given["fair"] = fair
    return given


def _checked_rate(rate: Rate, field: str) -> tuple[int, float]:
    if not isinstance(rate, tuple | list) or len(rate) != 2 or not seconds(rate[1], field):
        raise InvalidArgumentError(
            f"{field} must be a count and a period above 0, such as (100, 60); got {rate!r:.80}", field=field
        )
    count, period = rate
    return check_count(count, field, 1, _COUNT_MAX), float(seconds(period, field))
