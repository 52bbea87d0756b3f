"""Ends the processes that a job has forked, before they get into the worker's code."""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress


class ForksEnd:
    """A block that only its own process leaves. A fork ends there, with the exit code of a program."""

    def __enter__(self) -> None:
        self._pid = os.getpid()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if os.getpid() == self._pid:
            return
        code = 1
        try:
            if error is None:
                code = 0
            elif isinstance(error, SystemExit) and isinstance(error.code, int | None):
                code = (error.code or 0) & 0xFF
            else:
                traceback.print_exception(error)
            flush()
        finally:
            os._exit(code)


def flush() -> None:
    """Write out what was printed."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # a job has closed it
            stream.flush()
