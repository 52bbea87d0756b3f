"""Checks and repairs the rows of a log, for the tools that restore a store; `base.log.log` has the layout."""

from __future__ import annotations

from secrets import token_hex

import msgspec

from raftstate.errors import ConflictError, DataLossError
from raftstate.models.base.change import Change, commit_all
from raftstate.models.base.log.log import LOST, Log, LogEntry
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.protocol.operations import Delete, Put


class LogRows(Log):
    """A log, seen as its rows. `base.log.rows` has the layout, and explains families."""

    async def prefixes(self) -> list[tuple[Element, ...]]:
        """Return the prefixes of the rows of its own branch."""
        head = await self.head()
        if head is None:
            return []
        return [unpack(head.key(kind, head.branch)) for kind in ("reads", "entry", "id")]

    async def keys(self) -> list[bytes]:
        """Return the keys of all rows that it needs in its family."""
        head = await self.head()
        if head is None:
            return []
        entries = await self._entry_keys(head)
        return [head.reads()[0], *entries, *(_id_row(head, key).key for key in entries)]

    async def _entry_keys(self, head: LogHead) -> list[bytes]:
        scans = (scan(self._store, *head.interval(span), keys_only=True) for span in head.spans())
        return [row.key for rows in scans async for row in rows]

    async def check(self) -> None:
        """Raise DataLossError if an entry is missing."""
        head = await self.head()
        missing = [] if head is None else await self._missing_positions(head)
        if missing:
            more = f", and {len(missing) - 1:,} more" if missing[1:] else ""
            raise DataLossError(f"{self._unit} {missing[0]} is missing{more}")

    async def _missing_positions(self, head: LogHead) -> list[int]:
        first = head.first
        encryption = self._store.encryption
        # A fork outlives its parent's owner, whose entries are then missing.
        if head.past and encryption is not None and encryption.has_forgotten:
            first = max(first, head.inherited_length + 1)
        found = {unpack(key)[-2] for key in await self._entry_keys(head)}
        return [position for position in range(first, head.length + 1) if position not in found]

    async def mark_lost(self) -> None:
        """Mark the missing entries as lost, so that readers skip them and raise no error."""
        head = await self.head()
        root = await self._store.get(self.head_key)
        if head is None or root is None:
            return
        id_keys = {
            (unpack(row.key)[-2], msgspec.msgpack.decode(row.value)): row.key
            async for row in scan(self._store, head.key("id"), head.key("id") + b"\xff")
        }
        for position in await self._missing_positions(head):
            [span] = head.spans(position, position)
            id = token_hex(8)
            placeholder = LogEntry(id, position, LOST, self._entry_key(head, span.branch, position, id), 0)
            change = Change((), (self._put(placeholder),))
            if (span.branch, position) in id_keys:  # without its entry, no delete would find it
                change += Change((), (Delete(id_keys[span.branch, position]),))
            await commit_all(self._store, [change.owned_by(root.owner)])

    async def entries_in(self, store: Store) -> list[bytes]:
        """Return the keys of those of its entries that another store has."""
        head = await self.head()
        return [] if head is None else await LogRows(store, self._prefix)._entry_keys(head)

    async def check_fits(self, store: Store) -> None:
        """Raise ConflictError if, in another store, this log and a relative would use one position twice."""
        head = await self.head()
        if head is None:
            return
        for reader in await LogRows(store, self._prefix)._readers(head, None):
            if dict(reader.past).get(head.branch, 0) > head.length:
                raise ConflictError(
                    f"a fork was made of a later {self._unit}; delete the fork, or restore a later revision"
                )
            forked_at = dict(head.past).get(reader.branch, 0)
            for span in reader.spans(forked_at, forked_at):
                async for row in scan(self._store, *head.interval(span), keys_only=True):
                    if await store.get(row.key) is None:
                        raise ConflictError(
                            f"it is a fork, and its parent no longer has {self._unit} {forked_at}"
                        )

    async def repair(self) -> None:
        """Write the missing rows that follow from the head and the entries."""
        head = await self.head()
        if head is None:
            return
        sources = [(Put(*head.reads()), self.head_key)]
        sources += [(_id_row(head, key), key) for key in await self._entry_keys(head)]
        rows = scan(self._store, head.key("id"), head.key("reads") + b"\xff", keys_only=True)
        found = {row.key async for row in rows}
        for put, source in sources:
            row = None if put.key in found else await self._store.get(source)
            if row is not None:
                await commit_all(self._store, [Change((), (put,)).owned_by(row.owner)])

    async def prepare_delete(self, *, of: Log | None = None, timeout: Timeout = None) -> Change:
        """Repair the log first, because `Log.prepare_delete` compares a row that may be lost."""
        await self.repair()
        return await super().prepare_delete(of=of, timeout=timeout)


def _id_row(head: LogHead, entry_key: bytes) -> Put:
    branch, position, id = unpack(entry_key)[-3:]
    return Put(head.key("id", branch, id), msgspec.msgpack.encode(position))
