"""Lets one process at a time assign an empty location to its cluster.

Two clusters share no lock, and a location may have no way to write a file only if it is new. Some services
even ignore that condition in silence. So a process writes a *claim file*, an empty file with a random name,
and then lists the location. It goes on only if it sees no other claim. Of two processes, the one that lists
later always sees the other's claim.
"""

from __future__ import annotations

import random
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raftstate.admin.backup.layout import LOCATION_FILE
from raftstate.admin.backup.locations import Files, pause_before_retry
from raftstate.errors import StorageError

_PREFIX = f"{LOCATION_FILE}."
"""A backup takes a file with this prefix for a leftover, and removes it later."""
_SUFFIX = ".claim"
"""The end of a claim's file name."""
CLAIM_S = 10.0
"""A claim that stays this long is ignored, because its process must have died."""
_PAUSE_S_MAX = 0.5
_ATTEMPTS_MAX = 500


@contextmanager
def only_claim(files: Files) -> Iterator[None]:
    """Wait until no other process is in this context for the same location. Raises `StorageError`."""
    seen_at: dict[str, float] = {}
    for _ in range(_ATTEMPTS_MAX):
        own = f"{_PREFIX}{secrets.token_hex(8)}{_SUFFIX}"
        files.write(own, b"")
        try:
            now = time.monotonic()
            others = [path for path in files.list() if path != own and _is_claim(path)]
            ages_s = [now - seen_at.setdefault(path, now) for path in others]
            if all(age_s >= CLAIM_S for age_s in ages_s):
                yield
                return
        finally:
            files.remove(own)
        # Random, so that one of two processes comes first.
        if not pause_before_retry(random.uniform(0, _PAUSE_S_MAX)):
            break
    raise StorageError(f"other backups keep claiming {files.name}; give each cluster a location of its own")


def _is_claim(path: str) -> bool:
    return path.startswith(_PREFIX) and path.endswith(_SUFFIX)
