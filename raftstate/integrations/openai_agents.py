"""Stores sessions of the OpenAI Agents SDK: the conversations of agents and users.

    ("openai session", id, position)    items that were added together, as a list in JSON; or a single item

Positions count down from -1, so that the newest items come first. They have no gaps: a transaction checks
which row is the newest, and stores the next one beside it.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from itertools import islice
from typing import Any

try:
    from agents.memory import (
        SessionSettings,
        await_session_mutation,
        coerce_session_settings,
        resolve_session_limit,
    )
except ModuleNotFoundError as error:
    # The package is not called like its module, and another one is.
    raise ModuleNotFoundError("the OpenAI Agents SDK is missing: pip install openai-agents") from error

import raftstate
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.integrations._shared.batches import parts
from raftstate.integrations._shared.clients import for_threads
from raftstate.integrations._shared.retry import RetryingStore, retry_s
from raftstate.models.base.arguments import name_component
from raftstate.models.base.ownership import owned
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range, unpack

_NAME_BYTES_MAX = 200
"""A longer id is hashed. So it fits a key, even if it consists of zero bytes, which take two bytes each."""


class RaftSession:
    """A session that any number of processes can use at once: `Runner.run(agent, text, session=session)`.

    Args:
        session_id: its name; a str that is not empty.
        store: a client for threads, as `raftstate.connect` returns it. The SDK calls a session on several
            event loops, and a client for asyncio belongs to one.
        session_settings: of the SDK, for example `{"limit": 50}`.
        owner: encrypt the session under this owner's key, so that `forget` takes it along. This needs a
            client with keys. None: as it is stored; a new one is nobody's.

    Its methods raise the `RaftstateError`s of the client.
    """

    def __init__(
        self,
        session_id: str,
        store: raftstate.Client,
        *,
        session_settings: SessionSettings | dict[str, Any] | None = None,
        owner: str | None = None,
    ) -> None:
        name = name_component(session_id, "session", _NAME_BYTES_MAX, field="session_id")
        self._prefix = ("openai session", name)
        self._client = for_threads(store)
        self._store = owned(
            RetryingStore(store._async), prefix_range(self._prefix), owner, what=f"session {session_id!r}"
        )
        self.session_id = session_id
        self.session_settings: SessionSettings | None = (
            SessionSettings() if session_settings is None else coerce_session_settings(session_settings)
        )

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """Return the last items in their order: up to `limit`, or the number in the settings."""
        return await asyncio.to_thread(self._get, resolve_session_limit(limit, self.session_settings))

    async def add_items(self, items: list[Any]) -> None:
        """Append items. Up to 8 MB (in an etcd, 1.5 MB) are stored atomically, and more in several steps.

        Raises `TypeError` if JSON can't represent an item, and `InvalidArgumentError` if an item takes more
        than 8 MB. Then nothing is stored.
        """
        if items:
            await await_session_mutation(asyncio.to_thread(self._add, _encode(items)))

    async def pop_item(self) -> Any:
        """Remove the last item and return it; None: there is none. Concurrent callers get different items."""
        return await await_session_mutation(asyncio.to_thread(self._pop))

    async def clear_session(self) -> None:
        """Delete all items."""
        await await_session_mutation(asyncio.to_thread(self._clear))

    async def _atomic_replace_items(self, items: list[Any]) -> bool:
        """Replace all items in one step. The SDK looks for this method when it has compacted a session.

        Return False if the items are too large for one step, or if this is a subclass, which may store items
        in another way. Then the SDK clears the session and adds the items. A crash in between loses them.
        """
        if not items or type(self) is not RaftSession:
            return False
        try:
            await asyncio.to_thread(self._append, _encode(items), replace=True)
        except InvalidArgumentError:
            return False
        return True

    def _get(self, limit: int | None) -> list[Any]:
        if limit is not None and limit < 1:
            return []
        rows = self._client._run(self._rows(limit))
        newest_first = (item for row in rows for item in reversed(self._decode(row)))
        return list(islice(newest_first, limit))[::-1]

    async def _rows(self, limit: int | None) -> list[Row]:
        """Return the newest rows, the last one first."""
        return [row async for row in scan(self._store, *prefix_range(self._prefix), limit=limit)]

    def _add(self, items: list[bytes]) -> None:
        several = parts(items, len)
        try:
            self._append(items)
        except InvalidArgumentError:  # the items are too large for one step
            for part in several:
                self._append(part)

    def _append(self, items: list[bytes], *, replace: bool = False) -> None:
        row = b"[" + b",".join(items) + b"]"
        while True:
            newest = self._newest(keys_only=True)
            operations: list[raftstate.Put | raftstate.Delete] = [raftstate.Put(self._next(newest), row)]
            if replace and newest is not None:
                _, end = prefix_range(self._prefix)
                operations.append(raftstate.Delete(newest.key, range_end=end))
            if self._commit(newest, operations):
                return

    def _pop(self) -> Any:
        while newest := self._newest():
            *others, item = self._decode(newest)
            # Split the row in half. Otherwise each pop would write all other items again.
            half = (len(others) + 1) // 2
            rows = (newest.key, others[:half]), (self._next(newest), others[half:])
            puts = [raftstate.Put(key, json.dumps(items).encode()) for key, items in rows if items]
            if self._commit(newest, puts or [raftstate.Delete(newest.key)]):
                return item
        return None

    def _commit(self, newest: Row | None, operations: Sequence[raftstate.Put | raftstate.Delete]) -> bool:
        """Return False, and do nothing, if this is not the newest row any more."""
        compares = [raftstate.where(self._next(newest)).missing()]
        if newest is not None:
            compares.append(raftstate.where(newest.key).mod_revision == newest.mod_revision)
        txn = self._store.txn().when(*compares).then(*operations)
        return self._client._run(txn.commit()).succeeded

    def _next(self, newest: Row | None) -> bytes:
        """Return the key of the next row."""
        position = 0 if newest is None else unpack(newest.key)[-1]
        assert isinstance(position, int)
        return pack((*self._prefix, position - 1))

    def _clear(self) -> None:
        start, end = prefix_range(self._prefix)
        wait_s = retry_s(self._client._async.timeout_s)
        self._client.delete(start, range_end=end, in_portions=True, timeout=wait_s)

    def _newest(self, *, keys_only: bool = False) -> Row | None:
        start, end = prefix_range(self._prefix)
        rows = self._store.range(start, end, limit=1, keys_only=keys_only, skip_count=True)
        return next(iter(self._client._run(rows).kvs), None)

    def _decode(self, row: Row) -> list[Any]:
        try:
            items = json.loads(row.value)
        except ValueError as error:
            raise DataLossError(
                f"items of session {self.session_id!r:.80} are not readable: {error}"
            ) from error
        return items if isinstance(items, list) else [items]


def _encode(items: list[Any]) -> list[bytes]:
    return [json.dumps(item).encode() for item in items]
