"""Provides `@block`, a `@contextmanager` for blocks through which a program's own errors pass.

`contextlib.contextmanager` assigns to the `__traceback__` of an error that leaves the block. A frozen
dataclass refuses that, and the refusal would replace the program's error.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from functools import wraps
from types import TracebackType
from typing import ParamSpec

P = ParamSpec("P")


def block(function: Callable[P, Generator[None]]) -> Callable[P, AbstractContextManager[None]]:
    """Turn a generator that yields once into a context manager. It may replace an error, but not drop it."""

    @wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[None]:
        return _Block(function(*args, **kwargs))

    return create


class _Block:
    def __init__(self, generator: Generator[None]) -> None:
        self._generator = generator

    def __enter__(self) -> None:
        next(self._generator)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            next(self._generator, None)
            return
        try:
            self._generator.throw(error)
        except BaseException as raised:
            # A StopIteration leaves a generator as a RuntimeError (PEP 479).
            is_wrapped = isinstance(error, StopIteration) and raised.__cause__ is error
            if raised is not error and not is_wrapped:
                raise
        BaseException.with_traceback(error, trace)  # without the generator's frames
