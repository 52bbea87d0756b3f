"""The limit on how deeply a model's value is nested. Each list, dict or instance of a class is one level.

It holds for the values that come in, whatever Python's recursion limit is in the program that saves them.
Otherwise one program could store what others can't read. Reading has no limit of its own.

Python's default limit is 1,000 calls. So code that walks through a value may take only one call for a level.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain
from typing import Any

from raftstate.errors import InvalidArgumentError

LEVELS_MAX = 500
levels_max = ContextVar("levels_max", default=LEVELS_MAX)
_NESTING = dict, list, tuple


@contextmanager
def allowing_levels(count: int) -> Iterator[None]:
    """Set another limit within the block. This is for values that were stored before there was a limit."""
    token = levels_max.set(count)
    try:
        yield
    finally:
        levels_max.reset(token)


def check_levels(plain: object, field: str) -> None:
    """Raise InvalidArgumentError if plain data are nested too deeply, or hold themselves."""
    level: list[Any] = [plain]
    for _ in range(levels_max.get() + 1):
        level = [*{id(part): part for part in level if isinstance(part, _NESTING)}.values()]
        if not level:
            return
        level = [*chain.from_iterable(part.values() if isinstance(part, dict) else part for part in level)]
    raise InvalidArgumentError(too_deep(field), field=field)


def too_deep(what: str) -> str:
    """Return the message for a value beyond the limit."""
    return f"{what} is nested too deeply; keep it within {levels_max.get():,} levels"


def stack_ended(field: str) -> InvalidArgumentError:
    """Return the error for a value whose conversion has reached Python's recursion limit."""
    return InvalidArgumentError(
        f"can't save {field}: it is nested too deeply, or holds itself; keep it within {levels_max.get():,}"
        " levels. Instances of classes, and whatever holds one, reach Python's recursion limit sooner",
        field=field,
    )
