"""The notes about a cluster's backups. The backup program writes them, and each node reads them for metrics.

A note is the value of an ordinary key. So it needs no command of its own, is replicated, and survives a
change of leader. This module imports none of our modules.
"""

from __future__ import annotations

import hashlib
from typing import TypeVar

import msgspec

PREFIX = b"raftstate/backup/"
"""The prefix of all keys about backups."""
LAST_KEY = PREFIX + b"last"
FAILED_PREFIX = PREFIX + b"failed/"
"""Below it, each location whose last backup failed has a key. The next one that succeeds there deletes the
key. Any backup deletes the keys that no longer count.
"""
FAILED_END = PREFIX + b"failed0"
"""The end of the range of these keys."""
KEYS_PREFIX = PREFIX + b"keys/"
"""Below it, each location with a key file has an empty key, which is put whenever that file is replaced."""
HOURS_MAX = 26
"""The last backup is too old after this time: a day, plus the time that a backup takes. Older failures don't
count, so that a location that nobody uses any more needs no attention. docs/alerts.yml has the same limit.
"""

T = TypeVar("T")


class LastBackup(msgspec.Struct, frozen=True):
    """The last completed backup: its end in ms since 1970, its newest revision, and its location.

    `cluster_id`: the cluster that was backed up. A restored cluster also has this key, but no backup of its
    own yet.
    """

    time_ms: int
    revision: int
    place: str
    cluster_id: int


class FailedBackup(msgspec.Struct, frozen=True):
    """A backup that failed, when (in ms since 1970) and why, and the cluster that was to be backed up.

    `place`: its location's name, without secrets; empty: the note has none.
    """

    time_ms: int
    why: str
    cluster_id: int
    place: str = ""

    def counts(self, cluster_id: int, now_ms: int) -> bool:
        """Return whether it was recent, and of this cluster, not of one that this was restored from."""
        return self.cluster_id == cluster_id and now_ms - self.time_ms < HOURS_MAX * 3_600_000


def failed_key(location: str) -> bytes:
    """Return the key for a failure. It has a hash of the location's name, which may be too long for a key."""
    return FAILED_PREFIX + hashlib.sha256(location.encode(errors="surrogateescape")).hexdigest().encode()


def encode(note: LastBackup | FailedBackup) -> bytes:
    """Return the value of a note's key: JSON."""
    return msgspec.json.encode(note)


def decode(value: bytes, kind: type[T]) -> T | None:
    """Return a decoded note; None: it is malformed, because another program wrote it."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
