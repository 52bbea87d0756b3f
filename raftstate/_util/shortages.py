"""Recognises errors for a lack of resources. A shortage is temporary, and does not mean damaged data."""

from __future__ import annotations

import errno

from raftstate.errors import StorageError

FULL = (errno.ENOSPC, errno.EDQUOT)
"""The errors for a full disk."""
SHORTAGES = (*FULL, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
"""The errors for a lack of disk space, file descriptors or memory."""


def is_shortage(error: BaseException) -> bool:
    """Whether a storage operation failed only because of a shortage, so that it can be retried."""
    return isinstance(error, StorageError) and error.detail.get("errno") in SHORTAGES


def shortage_behind(error: BaseException | None) -> int:
    """Return the number of the shortage that has caused an error of any class; 0: there was none."""
    while error is not None:
        if isinstance(error, MemoryError):
            return errno.ENOMEM
        if isinstance(error, OSError) and error.errno in SHORTAGES:
            return error.errno
        error = error.__cause__
    return 0
