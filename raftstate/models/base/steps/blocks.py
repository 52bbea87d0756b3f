"""Lets a step's error pass unchanged through the context managers around the step."""

from __future__ import annotations

from contextlib import AbstractContextManager
from types import TracebackType


class KeepingError:
    """Wraps a `@contextmanager`, so that it can't replace the error raised in its block.

    `contextmanager` assigns to the error's `__traceback__`. If the error is a frozen dataclass, that raises
    an `AttributeError`, which would hide the error. This wrapper drops the `AttributeError`.
    """

    def __init__(self, block: AbstractContextManager[object]) -> None:
        self._block = block

    def __enter__(self) -> None:
        self._block.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._block.__exit__(kind, error, trace)
        except AttributeError as refusal:
            if error is None or refusal.__context__ is not error:
                raise
