"""Gives an export or an import the stack that deeply nested values need.

JSON takes up to three levels for one of a value, and a line adds its own. A store may also have values from
before there was a limit on nesting, if their program had raised Python's. All models convert values by
recursion, so the commands raise Python's limit for all of them.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from raftstate._util.threads import OwnThread
from raftstate.models.codec.nesting import allowing_levels

_CALLS_MAX = 100_000
_STACK_BYTES = 128 << 20
"""On Python 3.11, only the limit keeps C code from overflowing the stack. Unused pages take no memory."""
_CALLS_MAX_ON_ANY_STACK = 5_000
"""Enough for all values that were saved under Python's default limit."""


@contextmanager
def deep_stack(levels_max: int = _CALLS_MAX) -> Iterator[None]:
    """Let the clients that connect within the block recurse deeply. This affects the whole process.

    `levels_max`: the limit on the nesting of values. By default, only the stack limits it.
    """
    calls_max = sys.getrecursionlimit()
    stack_bytes = threading.stack_size(_STACK_BYTES)
    # If a program with clients of its own runs the command, their threads may do the work.
    has_threads = any(isinstance(each, OwnThread) for each in threading.enumerate())
    sys.setrecursionlimit(max(calls_max, _CALLS_MAX_ON_ANY_STACK if has_threads else _CALLS_MAX))
    try:
        with allowing_levels(levels_max):
            yield
    finally:
        sys.setrecursionlimit(calls_max)
        threading.stack_size(stack_bytes)
