"""Ends a process forked by a job when it leaves the job's function, so that it runs no worker code."""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress


class ForksEnd:
    """A `with` block at whose end any process forked within it exits. The original process goes on.

    The exit code is 0 after a return, the code of a `SystemExit`, or 1 after any other error.
    """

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
    """Flush stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # a job may have closed the stream
            stream.flush()
