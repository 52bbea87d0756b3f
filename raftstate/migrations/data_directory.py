"""Handles what releases before 0.8.0 have left in a node's data directory.

- The first ones let everybody read it, and 0.1.0 made a log's folder that only root could enter.
- Some wrote the file `given-up` when a node found that it must never run on these data again. The file has
  the reason, and only `raftstate recover` removes it.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftstate._util.permissions import is_private, shut_out_others
from raftstate.errors import FailedPreconditionError

GIVEN_UP = "given-up"
_PRIVATE_SINCE = 4
"""A directory gets this format only from a node that has opened it, and so has made it private."""


def migrate(path: Path, format_version: int, *, for_recovery: bool) -> None:
    """Make a locked data directory private, with all that is in it. A copy that others may enter gets that
    again.

    Raises `FailedPreconditionError` if it was given up, unless it is opened for a recovery.
    """
    if format_version < _PRIVATE_SINCE or not is_private(path):
        shut_out_others(path)
        # From the top down, because a folder can only be read after its mode was changed.
        for parent, folders, files in os.walk(path):
            for name in (*folders, *files):
                shut_out_others(Path(parent, name))
    if (path / GIVEN_UP).exists() and not for_recovery:
        raise FailedPreconditionError((path / GIVEN_UP).read_text("utf-8", "replace"))
