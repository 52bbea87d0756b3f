"""The pins by which a restore or `verify` keeps backups from removing the chains that it reads.

A pin is an empty file in the folder `reading`. Its name begins with the time in ms at which the reader began.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raftstate.admin.backup.locations import Files
from raftstate.errors import StorageError

_FOLDER = "reading"
_AGE_MS_MAX = 24 * 3_600_000
"""An older pin is ignored, because its reader must have died."""


@contextmanager
def pinned(files: Files) -> Iterator[bool]:
    """Set a pin within this context. Yields False if this user can't write to the location."""
    path = f"{_FOLDER}/{time.time_ns() // 1_000_000}-{secrets.token_hex(4)}"
    try:
        files.write(path, b"")
    except StorageError:
        yield False
        return
    try:
        yield True
    finally:
        with suppress(StorageError):  # a pin that stays is ignored after a day
            files.remove(path)


def has_readers(files: Files) -> bool:
    """Return whether a pin counts."""
    return any(_pins(files).values())


def old_pins(files: Files) -> list[str]:
    """Return the paths of the pins that no longer count."""
    return [path for path, counts in _pins(files).items() if not counts]


def _pins(files: Files) -> dict[str, bool]:
    now_ms = time.time_ns() // 1_000_000
    since = {path: path.split("/")[-1].partition("-")[0] for path in files.list(_FOLDER)}
    # `abs`, so that a pin from a clock that was far ahead is ignored, too.
    return {path: abs(now_ms - int(ms)) < _AGE_MS_MAX for path, ms in since.items() if ms.isdigit()}
