"""Notices keys that damage hides. A read of such a key finds nothing, and so no checksum that could fail.

A worker would run a step again whose key is hidden, and a copy of the store would lack it.
"""

from __future__ import annotations

from contextlib import closing
from itertools import chain, pairwise

from raftstate.engines.sqlite.connection import RESTORE
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.errors import DataLossError
from raftstate.protocol.limits import ALL_KEYS

_COUNTED_MAX, _COMPARED_MAX = 100_000, 10_000
"""With this many keys, a check adds up to some tens of milliseconds to a client's first call."""
_DISAGREEING = "select id from keys join log using (id) where log.sum = keys.sum and log.key is not keys.key"
"""The changes that have another key than their row in `keys`. One of the two is damaged."""


def check_quickly(state: Snapshot) -> None:
    """Raise `DataLossError` for hidden keys, as far as the store is small enough for a quick check.

    Other damage of a row passes, because its reads raise, and a program may want to delete its key.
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
    """Each commit records the number of keys."""
    if found != state.key_count:
        raise DataLossError(
            f"the store is damaged: it has recorded {state.key_count:,} keys, and finds {found:,}, so rows"
            f" have vanished or come back; {RESTORE}"
        )
