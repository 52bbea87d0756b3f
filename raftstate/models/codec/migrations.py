"""The type of `migrations=`, which brings values of earlier versions of a program up to date."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftstate.errors import FailedPreconditionError

Migrations = Sequence[Callable[[Any], Any]]
"""Each function takes a state as plain data and returns it in the next version."""


def check_schema(what: str, schema: int, migrations: Migrations | None, subject: str = "it") -> None:
    """Raise FailedPreconditionError if a value has been through more migrations, `schema`, than these."""
    known = len(migrations or ())
    if schema > known:
        raise FailedPreconditionError(
            f"{what} was saved by a later version of this program: {subject} has been through {schema}"
            f" migrations, and here there are {known}"
        )
