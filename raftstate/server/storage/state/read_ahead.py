"""Brings the state's file into the page cache, ahead of a scan of all rows.

The state's map has no readahead. So after a reboot a scan would wait for the disk at each page, and hold up
the event loop meanwhile. A plain read is no substitute: it fails at a bad sector in a free page. Only Linux
has the call; elsewhere this does nothing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress

PIECE_BYTES = 128 << 10
"""On some disks, Linux reads no more for one call."""
_PAUSE_BYTES = 4 << 20
_USED_MIN = 1 / 8
"""If the rows take less of the file, it is quicker to read only their pages."""


def read_ahead(fd: int, size_bytes: int, used_bytes: int, pause: Callable[[], None]) -> None:
    """Ask the system to read a file in order. `pause` is called every few MiB, and may raise to stop."""
    if sys.platform == "linux" and used_bytes >= size_bytes * _USED_MIN:
        for start in range(0, size_bytes, PIECE_BYTES):
            if start and start % _PAUSE_BYTES == 0:
                pause()
            with suppress(OSError):  # it is only a hint, which a sandbox may refuse
                os.posix_fadvise(fd, start, PIECE_BYTES, os.POSIX_FADV_WILLNEED)
