"""Imports an object, such as a workflow, in several transactions, so that nobody sees half of it.

Until its last transaction, the object is stored as expired. Readers take it for deleted. If the import is
interrupted, the next import deletes what is there, and so do `upkeep`, `forget`, and a program that uses the
name. Each transaction compares the one before it, so an import notices if that happens while it runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from raftstate.admin.export.times import deadline_of, keep_fields
from raftstate.errors import ConflictError
from raftstate.models.base import records
from raftstate.models.base.change import Change, batches_with_last
from raftstate.models.base.index.indexed import Indexed
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Store
from raftstate.models.base.ttl import WRITTEN, Stamp
from raftstate.models.base.tuples import Element, pack, prefix_range
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import Timeout

LONG_AGO_MS = 2
"""The deadline of an object that is being imported. Agents use 1 for one that is being deleted."""
BATCH_BYTES = 500_000
"""With room for the object's own rows, a batch of this size fits into a transaction of an etcd."""
_BATCH_OPERATIONS_MAX = 80
"""The most operations in a batch. The rest of the transaction is for the object's record and its lists."""
_WITH_LIST_ROWS_MAX = 110
"""The most operations of a batch and its list rows together. etcd allows 126 in a transaction."""


def concurrent_change_error() -> ConflictError:
    """Return the error for an object that somebody else has written or deleted during its import."""
    return ConflictError("another program keeps changing it; stop that program")


async def apply(store: Store, change: Change) -> int:
    """Commit a change, and return its revision. Raises ConflictError if it is refused."""
    done = await send(store, change, None)
    if not done.succeeded:
        raise concurrent_change_error()
    return done.revision


def operation_batches(operations: Iterable[Put | Delete], list_rows: int = 0) -> list[Change]:
    """Split operations into changes that each leave room in a transaction for a record and its lists.

    `list_rows`: how many rows of lists may change with it, if they can be many.
    """
    count_max = max(1, min(_BATCH_OPERATIONS_MAX, _WITH_LIST_ROWS_MAX - list_rows))
    found = batches_with_last(
        operations, count_max, BATCH_BYTES, lambda each: len(each.value) if isinstance(each, Put) else 0
    )
    return [Change((), tuple(batch)) for batch, _ in found]


class Stamped:
    """Stages an object that has all its rows under one prefix, with a stamp; see `models.base.ttl`.

    Args:
        store: the store through which the object is written.
        prefix: the prefix of the object's keys. No key may have it yet.
        name: its full name.
    """

    def __init__(self, store: Store, prefix: tuple[Element, ...], name: str) -> None:
        self._inner = store
        self._name = name
        self._key = pack((*prefix, WRITTEN))
        start, end = prefix_range(prefix)
        self._untouched = where(start, range_end=end).missing()
        """The compare that detects other writers: at first an empty prefix, then an unchanged stamp."""
        self.store: Store = MiddlewareStore(store, self._commit)
        """Write the object through this, one transaction at a time."""

    async def _commit(self, change: Change, _otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        stamp = Put(self._key, msgspec.msgpack.encode(Stamp(self._name, LONG_AGO_MS, 0)))
        done = await send(self._inner, change + Change((self._untouched,), (stamp,)), timeout)
        if not done.succeeded:
            raise concurrent_change_error()
        self._untouched = where(self._key).mod_revision == done.revision
        return done

    async def begin(self, index: Indexed, *puts: Put) -> None:
        """Store the first rows, and list the object, so that `upkeep` finds it after an interruption."""
        await apply(self.store, Change((), puts))
        await index.update_entry(None)

    async def finish(self, index: Indexed, line: Any) -> None:
        """Make the object visible, with the `keep` and `expires_at` from its `line` in the export."""
        keep_ms, until_ms = deadline_of(line)
        stamp = msgspec.msgpack.encode(Stamp(self._name, keep_ms, until_ms - keep_ms))
        last = Put(self._key, stamp) if keep_ms else Delete(self._key)
        await apply(self._inner, Change((self._untouched,), (last,)))
        await index.update_entry(None)


def stamp_fields(stamp: Stamp | None, store: Store) -> dict[str, Any]:
    """Return `keep` and `expires_at` of an object that has not expired."""
    if stamp is None or not stamp.keep_ms:
        return {}
    # A due stamp means that the object is in use, or has rows that are newer than the stamp.
    since_ms = records.later_ms(store) if stamp.is_due_in(store) else stamp.written_ms
    return keep_fields(stamp.keep_ms, since_ms + stamp.keep_ms)


async def sealed_for(store: Store, owner: str | None) -> str | None:
    """Return the owner whose key encrypts an object; None: it has none, or writes are not encrypted."""
    encryption = store.encryption
    if owner is None or encryption is None or await encryption.phase(None) == "announced":
        return None
    return await encryption.owner(owner, None)
