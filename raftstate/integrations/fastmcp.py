"""A py-key-value store in which FastMCP keeps sessions, tokens and caches.

    ("key-value", collection, key)    an entry, as JSON

FastMCP reads a session, changes one key, and writes the whole session back. If two servers do that at once,
one could undo the other's change. So a put of a session is compared with what its task has read. If somebody
else has written since, the changes of both are merged. For all other entries, the last write wins.

A session is the entry {"value": {"state": {its keys}, ...}} under "session:", its user and its id.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple

from raftstate.protocol.effects import whole_call

try:
    from key_value.aio.errors import DeserializationError
    from key_value.aio.stores.base import BaseCullStore, BaseDestroyCollectionStore
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "the store of FastMCP needs two packages: pip install fastmcp py-key-value-aio"
    ) from error

import raftstate
from raftstate._util.private_names import PrivateNames, require
from raftstate.client.runtime.pickling import HoldsClient
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.integrations._shared.expiry import sweep, sweep_few
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import unmoved
from raftstate.models.base.scan import delete_in_batches
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import Element, pack, prefix_range

_KIND = "key-value"
_NAME_BYTES_MAX = 100
"""A longer key or collection is hashed. So a key of the store has room for both, even if they consist of zero
bytes.
"""
_SESSION = re.compile("session:(anon|[0-9a-f]{64}):")
"""Matches the key of a FastMCP session. It searches the whole key, because a wrapper may add a prefix."""
_BASE_STORE = PrivateNames(
    "py-key-value-aio",
    "key_value.aio.stores.base",
    "BaseCullStore._cull BaseDestroyCollectionStore._delete_collection BaseStore._delete_managed_entry"
    " BaseStore._get_managed_entry BaseStore._put_managed_entry",
    words="_serialization_adapter",
)


class _Read(NamedTuple):
    """The session that a task has read last. `row`: None if the session did not exist."""

    store: Store
    key: bytes
    row: Row | None


_read: ContextVar[_Read | None] = ContextVar("raftstate_read", default=None)


class RaftKeyValue(HoldsClient, BaseCullStore, BaseDestroyCollectionStore):
    """A store for `FastMCP(session_state_store=...)`, and for everything else that takes a py-key-value
    store.

    If two servers change the same key of a session, or the same other entry, the last write wins. A session
    that has ended stays ended. An expired entry is not returned. Each new entry with a TTL deletes a few of
    them, and `cull` all. Calls raise the client's `RaftstateError`s.

    On Python 3.11, give the client a `timeout` instead of using py-key-value's `TimeoutWrapper`. That reads
    and writes in different tasks, so the last write of a session wins.

    This ends a session 30 days after its last change:

        from key_value.aio.wrappers.ttl_clamp import TTLClampWrapper

        month = 30 * 24 * 3_600
        state = TTLClampWrapper(RaftKeyValue(store), 0, month, missing_ttl=month)

    Args:
        store: an asyncio client, as `raftstate.connect_async` returns it. It stays open.
        options: of `BaseStore`, for example `default_collection`.
    """

    def __init__(self, store: raftstate.AsyncClient, **options: Any) -> None:
        require(_BASE_STORE)
        super().__init__(**{"stable_api": True, **options})
        self._store = for_asyncio(store)

    async def _get_managed_entry(self, *, collection: str, key: str) -> Any:
        row_key = _row_key(collection, key)
        row = await self._store.get(row_key)
        if _SESSION.search(key):
            _read.set(_Read(self._store, row_key, row))
        return None if row is None else self._entry(row)

    @whole_call
    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: Any) -> None:
        row_key = _row_key(collection, key)
        read = _read.get()
        put = raftstate.Put(row_key, self._encode(managed_entry))
        if read is None or (read.store, read.key) != (self._store, row_key):
            await self._store.txn().then(put).commit()
            is_new = True  # perhaps
        else:
            await self._put_session(read, put, managed_entry)
            is_new = read.row is None
        if is_new and managed_entry.expires_at is not None:
            await sweep_few(self._store, _KIND, [row_key], self._expires_s)

    async def _put_session(self, read: _Read, put: raftstate.Put, managed_entry: Any) -> None:
        """Store a session that this task has read, and merge it with what others have written since."""
        row_key = read.key
        before = self._value(read.row)
        newest = read.row
        while True:
            if (await self._store.txn().when(unmoved(row_key, newest)).then(put).commit()).succeeded:
                break
            newest = await self._store.get(row_key)
            value = _merge_sessions(before, self._value(newest), managed_entry.value)
            if value is None:
                break
            put = raftstate.Put(row_key, self._encode(replace(managed_entry, value=value)))
        _read.set(None)  # not earlier, since a put that has failed may be tried again

    async def _delete_managed_entry(self, *, collection: str, key: str) -> bool:
        _read.set(None)  # so that the task's next put creates a new session
        delete = raftstate.Delete(_row_key(collection, key), prev_kv=True)
        done = await self._store.txn().then(delete).commit()
        return any(not self._entry(row).is_expired for row in done.responses[0].prev_kvs)

    @whole_call
    async def _put_managed_entries(self, **named: Any) -> None:
        await super()._put_managed_entries(**named)

    @whole_call
    async def _delete_managed_entries(self, **named: Any) -> int:
        return int(await super()._delete_managed_entries(**named))

    @whole_call
    async def _delete_collection(self, *, collection: str) -> bool:
        prefix = (_KIND, _component(collection, "collection"))
        return await delete_in_batches(self._store, *prefix_range(prefix))

    async def _cull(self) -> None:
        await sweep(self._store, _KIND, self._expires_s)

    def _expires_s(self, row: Row) -> float:
        try:
            expires_at = self._entry(row).expires_at
        except (DeserializationError, TypeError, ValueError):  # it must not fail the puts of other entries
            return 0
        return 0 if expires_at is None else float(expires_at.timestamp())

    def _encode(self, entry: Any) -> bytes:
        text: str = self._serialization_adapter.dump_json(entry=entry)
        return text.encode()

    def _entry(self, row: Row) -> Any:
        return self._serialization_adapter.load_json(json_str=row.value.decode())

    def _value(self, row: Row | None) -> Any:
        entry = None if row is None else self._entry(row)
        return None if entry is None or entry.is_expired else entry.value


def _state(value: Any) -> Mapping[str, Any] | None:
    """Return the keys of a session; None: this is not a session."""
    session = value.get("value") if isinstance(value, Mapping) else None
    state = session.get("state") if isinstance(session, Mapping) else None
    return state if isinstance(state, Mapping) else None


def _merge_sessions(before: Any, theirs: Any, ours: Any) -> Any:
    """Return the session `theirs` with the keys that were changed from `before` to `ours`.

    None: the session has ended meanwhile.
    """
    old = _state(before)
    new = _state(ours)
    others = _state(theirs)
    if new is None or others is None:
        return ours if old is None else None
    old = old or {}
    state = {key: value for key, value in others.items() if key in new or key not in old}
    # By `repr`, since 1 == True.
    state |= {key: value for key, value in new.items() if key not in old or repr(value) != repr(old[key])}
    return {**ours, "value": {**theirs["value"], **ours["value"], "state": state}}


def _row_key(collection: str, key: str) -> bytes:
    return pack((_KIND, _component(collection, "collection"), _component(key, "key")))


def _component(name: str, field: str) -> Element:
    return name_component(name, "key-value entry", _NAME_BYTES_MAX, field=field)
