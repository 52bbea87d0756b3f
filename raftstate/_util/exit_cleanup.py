"""Cleanup at the end of the process. It imports little, because `import raftstate` loads it."""

from __future__ import annotations

import atexit

# uvloop needs it, and Python can't import it any more after the main thread has ended.
import concurrent.futures.thread  # noqa: F401
from contextlib import ExitStack

_steps = ExitStack()

at_end = _steps.callback
"""Register a function for the end of the process. Later ones run first.

They all run after the program's own `atexit` functions, if those were registered after `import raftstate`. So
these can still use the store.
"""

atexit.register(_steps.close)
