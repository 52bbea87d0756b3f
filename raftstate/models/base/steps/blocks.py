"""Lets a step's error pass the blocks around the step as it is."""

from __future__ import annotations

from contextlib import AbstractContextManager
from types import TracebackType


class KeepingError:
    """A block of `contextmanager`. That sets the traceback of an error, which a frozen dataclass refuses."""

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
