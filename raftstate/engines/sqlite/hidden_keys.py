"""Notices keys that have become unreachable through damage to the file. Such a key is *hidden*.

Checksums can't show that: a read of a hidden key finds no row, and so no checksum. The key just looks
deleted. A worker would run a finished step again, and a copy of the store would lack the key.

So each commit records the number of keys, and these checks compare it with the number that they find. They
also compare the table `keys` with the table `log`, because both store each key.
"""

from __future__ import annotations

from contextlib import closing
from itertools import chain, pairwise

from raftstate.engines.sqlite.connection import RESTORE
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.errors import DataLossError
from raftstate.protocol.limits import ALL_KEYS

_COUNTED_MAX = 100_000
"""Keys are counted only up to this number. That adds up to some tens of milliseconds to a client's first
call.
"""
_COMPARED_MAX = 10_000
"""Keys are compared only up to this number, for the same reason."""
_DISAGREEING = "select id from keys join log using (id) where log.sum = keys.sum and log.key is not keys.key"
"""Finds the changes in `log` whose key differs from that of their row in `keys`. One of the two is damaged.
"""


def check_quickly(state: Snapshot) -> None:
    """Raise `DataLossError` for hidden keys, as far as the store is small enough for a quick check.

    A row that is damaged in another way is no error here. Reading it raises one, and a program must still be
    able to delete its key.
    """
    if state.key_count <= _COUNTED_MAX:
        _check_count(state, state.one("select count(*) from keys"))
    if state.key_count <= _COMPARED_MAX:
        for (id,) in state.db.execute(_DISAGREEING).fetchall():
            try:
                with state.logged("id = ?", id) as rows:
                    [row] = rows
            except DataLossError:  # the key can be found, and its reads say this
                continue
            raise DataLossError(f"the store is damaged: it can't find its key {row.key!r:.120}; {RESTORE}")


def check_keys(state: Snapshot) -> None:
    """Raise `DataLossError` if a key may be hidden. A damaged row passes if its key is sure to be right."""
    with closing(state.db.execute("select key from keys where typeof(key) = 'blob' order by key")) as keys:
        _check_count(state, sum(before < key for before, key in pairwise(chain([(b"",)], keys))))
    with state.present("log.key is not keys.key") as rows:
        list(rows)  # their checksums must prove these keys


def check_all(state: Snapshot) -> None:
    """Raise `DataLossError` if a key is hidden, or its last change is damaged. This reads no values."""
    with state.between(b"\0", ALL_KEYS, False) as rows:
        _check_count(state, sum(1 for _ in rows))


def _check_count(state: Snapshot, found: int) -> None:
    """Raise `DataLossError` if the last commit has recorded another number of keys."""
    if found != state.key_count:
        raise DataLossError(
            f"the store is damaged: it has recorded {state.key_count:,} keys, and finds {found:,}, so rows"
            f" have vanished or come back; {RESTORE}"
        )
