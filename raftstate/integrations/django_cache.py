"""A cache for Django: `"BACKEND": "raftstate.integrations.django_cache.RaftCache"`."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from msgspec.structs import replace

from raftstate.client.shared.writer import Edited, change
from raftstate.integrations import django_values
from raftstate.integrations.django_client import client
from raftstate.models.base import records
from raftstate.models.codec.codec import encode_row
from raftstate.models.maintenance.cache_rows import CacheEntry, CacheRows

T = TypeVar("T")

_Make = Callable[[CacheEntry | None], CacheEntry | None]
"""Gets a key's entry, and returns the one to store. None stands for no entry, so returning it deletes."""
_NEVER_MS = 0
"""The deadline of an entry that never expires."""
_EXPIRED_MS = 1
"""The deadline of an entry that has expired already, by every machine's clock."""
_TIMEOUT_S_MAX = 1_000 * 365 * 86_400
"""A longer timeout, such as infinity, counts as none."""


class RaftCache(BaseCache):
    """See Django's `BaseCache`. `add`, `incr` and `touch` are atomic across all processes.

    A value comes back as it was given. Without a SERIALIZER, one that would not raises
    `InvalidArgumentError` when it is stored.

    Args:
        location: the URL of the store; empty: the one in the setting RAFTSTATE.
        params: the cache's settings. OPTIONS may name a SERIALIZER, such as "pickle": a module or an object
            with `dumps` and `loads` for bytes.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._url = location
        name = params.get("OPTIONS", {}).get("SERIALIZER")
        try:
            serializer: Any = None if name is None else pkgutil.resolve_name(name)
            self._dumps = None if name is None else serializer.dumps
            self._loads = None if name is None else serializer.loads
        except (AttributeError, ImportError, TypeError, ValueError) as error:
            raise ImproperlyConfigured(
                f"the cache's SERIALIZER must name something with dumps and loads, got {name!r}: {error}"
            ) from error

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of a key, or `default`."""
        return self.get_many([key], version).get(key, default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of those keys that have one."""
        ids = {key: self.make_and_validate_key(key, version) for key in keys}
        entries = self._run(lambda rows: rows.get_many(ids.values()))
        return {key: self._value_of(entry) for key, entry in zip(ids, entries, strict=True) if entry}

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value for `timeout` seconds; None: for ever."""
        self.set_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store values for `timeout` seconds. Return no failed keys, because a failure raises."""
        entries = [self._entry(key, value, timeout, version) for key, value in data.items()]
        self._run(lambda rows: rows.set_many(entries))
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Store a value for `timeout` seconds, unless the key has one. Return whether it was stored."""
        entry = self._entry(key, value, timeout, version)
        return self._update(entry.id, lambda old: old or entry) is None

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Let a key live for `timeout` seconds from now. Return whether it has a value."""
        id = self.make_and_validate_key(key, version)
        until_ms = self._until_ms(timeout)
        return self._update(id, lambda old: replace(old, until_ms=until_ms) if old else None) is not None

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Add to a value, and return the sum. Its timeout stays. Raises ValueError if there is no value."""
        store = client(self._url)
        rows = CacheRows(store._async)

        def edit(raw: bytes | None) -> Edited[Any]:
            old = None if raw is None else rows.decode(raw, revision=0)
            if old is None or old.is_overdue:
                raise ValueError(f"the cache has no key {key!r}")
            new = self._with_value(old, self._value_of(old) + delta)
            return encode_row(new), self._value_of(new)  # its deadline stays, and so does its list row

        row_key = rows.key_of(self.make_and_validate_key(key, version))
        return store._run(change(store._async, row_key, edit, None))

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Add to a number atomically, as `incr` does. Django's own version is not atomic."""
        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key. Return whether it had a value."""
        id = self.make_and_validate_key(key, version)
        return bool(self._run(lambda rows: rows.delete_many([id])))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete keys."""
        ids = [self.make_and_validate_key(key, version) for key in keys]
        self._run(lambda rows: rows.delete_many(ids))

    def clear(self) -> None:
        """Delete the entries of all caches in the store, whatever their KEY_PREFIX."""
        self._run(CacheRows.clear)

    def _entry(self, key: Any, value: Any, timeout: Any, version: int | None) -> CacheEntry:
        id = self.make_and_validate_key(key, version)
        return self._with_value(CacheEntry(id, self._until_ms(timeout)), value)

    def _with_value(self, entry: CacheEntry, value: Any) -> CacheEntry:
        raw, types = django_values.encode(value) if self._dumps is None else (self._dumps(value), b"")
        return replace(entry, value=raw, types=types)

    def _value_of(self, entry: CacheEntry) -> Any:
        if self._loads is None:
            return django_values.decode(entry.value, entry.types)
        return self._loads(entry.value)

    def _until_ms(self, timeout: Any) -> int:
        """Return the deadline for a timeout of Django, in milliseconds since 1970.

        The timeout is in seconds. None means for ever, 0 or less means at once, and `DEFAULT_TIMEOUT` stands
        for the cache's setting TIMEOUT.
        """
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is None or seconds > _TIMEOUT_S_MAX:
            return _NEVER_MS
        return records.now_ms() + round(seconds * 1_000) if seconds > 0 else _EXPIRED_MS

    def _update(self, id: str, make: _Make) -> CacheEntry | None:
        """Replace a key's entry atomically by the result of `make`. Return the entry before.

        An expired entry counts as None. `make` is called again if another process has written the key
        meanwhile.
        """
        return self._run(lambda rows: rows.update(id, make))

    def _run(self, call: Callable[[CacheRows], Coroutine[Any, Any, T]]) -> T:
        """Run a call with the store's `CacheRows` on the client's event loop, and return its result."""
        store = client(self._url)
        return store._run(call(CacheRows(store._async)))
