"""Reads and raises this process's limit of open files, and counts them."""

from __future__ import annotations

import os
import resource
import sys

FILES_MAX = 1 << 20
"""Any higher limit counts as this one, which is the usual ceiling on Linux."""


def as_count(limit: int) -> int:
    """Return the number of files that a limit of `resource` allows."""
    return FILES_MAX if limit == resource.RLIM_INFINITY else min(limit, FILES_MAX)


def files_limit() -> int:
    """Return how many files this process may open."""
    return as_count(resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def raise_files_limit() -> None:
    """Raise the soft limit, which is often 1,024, as far towards the hard limit as the system allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = as_count(hard)
    while wanted > files_limit():
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (ValueError, OSError):  # macOS has a lower ceiling than the hard limit that it reports
            wanted //= 2


def count_open_files() -> int | None:
    """Return how many files this process has open; None: the system doesn't tell."""
    try:
        # Since Linux 6.2, the folder's size is that number. Listing 10,000 files takes milliseconds.
        count = os.stat("/dev/fd").st_size if sys.platform == "linux" else 0
        return count or len(os.listdir("/dev/fd"))
    except OSError:
        return None
