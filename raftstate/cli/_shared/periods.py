"""The options --since and --until of lists."""

from __future__ import annotations

from typing import Annotated

from raftstate.cli._shared.parameters import Option
from raftstate.models.base.filters import MOMENT_FORMS, Period, parse_moment

SinceOption = Annotated[
    str | None,
    Option(metavar="TIME", help=f"Only at or after this time: {MOMENT_FORMS}.", show_default=False),
]
UntilOption = Annotated[str | None, Option(metavar="TIME", help="Only before this time.")]


def period_of(since: str | None, until: str | None) -> Period:
    """Parse the two options. Raises InvalidArgumentError."""
    return Period(parse_moment(since, "--since"), parse_moment(until, "--until"))
