"""The options --since and --until of lists."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Annotated

import typer

from raftstate.errors import InvalidArgumentError
from raftstate.models.filters import Period

_FORMS = "a time such as 2026-01-12T09:30 (UTC, unless it names a zone), or an age such as 90m, 2h or 7d"
_UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}

SinceOption = Annotated[
    str | None, typer.Option(metavar="TIME", help=f"Only from then on: {_FORMS}.", show_default=False)
]
UntilOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="Only from before then.", show_default=False)
]


def period_of(since: str | None, until: str | None) -> Period:
    """Return what the options say. Raises InvalidArgumentError."""
    return Period(_moment(since, "since"), _moment(until, "until"))


def seconds_of(text: str) -> float | None:
    """Return an age such as 90m in seconds; None: this is no age."""
    age = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text)
    return None if age is None else float(age[1]) * _UNITS_S[age[2]]


def _moment(text: str | None, field: str) -> datetime | None:
    if text is None:
        return None
    try:
        if (seconds := seconds_of(text)) is not None:
            return datetime.now(UTC) - timedelta(seconds=seconds)
        moment = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        raise InvalidArgumentError(f"--{field} takes {_FORMS}; got {text!r:.80}", field=field) from None
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
