"""Typed mappings: values of one type under the keys of one prefix, as JSON."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from functools import partial
from types import EllipsisType
from typing import Any, Generic, TypeVar, overload

import raftstate
from raftstate._util.sync_wrapper import SyncIterator, SyncWrapper, calling_back, repr_of_async
from raftstate.client.shared.entries import Entries
from raftstate.client.shared.typed_mirror import AsyncTypedMirror, TypedMirror
from raftstate.client.shared.writer import Edited, change
from raftstate.errors import InvalidArgumentError, NotFoundError
from raftstate.models.base.scan import scan
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Timeout

T = TypeVar("T")
D = TypeVar("D")


class AsyncTypedMapping(Generic[T]):
    """Values of one type, each under a name. `AsyncClient.mapping` makes it.

        tenants = store.mapping("tenants/", Tenant)
        await tenants.put("acme", Tenant(slots=4))
        await tenants.update("acme", lambda tenant: replace(tenant, slots=8))

    The key of a value is the prefix and the name, and it holds JSON. A value that would not come back as it
    was given is refused when you store it. A key that holds no valid value fails only the calls for its name.
    Both raise `InvalidArgumentError`, which names the key. Each `timeout` is in seconds; None: the client's.
    """

    def __init__(
        self, store: raftstate.AsyncClient | raftstate.AsyncTogether, prefix: Key, type: Any
    ) -> None:
        self._store = store
        self._entries = Entries[T](prefix, type)

    def __repr__(self) -> str:
        return f"<AsyncTypedMapping {self._entries.prefix!r}>"

    @overload
    async def get(self, name: str, *, timeout: Timeout = None) -> T | None: ...
    @overload
    async def get(self, name: str, default: D, *, timeout: Timeout = None) -> T | D: ...
    async def get(self, name: str, default: object = None, *, timeout: Timeout = None) -> object:
        """Return the value of a name, or `default` if it has none."""
        key = self._entries.key_of(name)
        pair = await self._store.get(key, timeout=timeout)
        return default if pair is None else self._entries.decode(key, pair.value)

    async def put(
        self,
        name: str,
        value: T,
        *,
        ttl: float | timedelta | None = None,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> None:
        """Store a value under a name. `ttl`, `owner` and the errors are those of `AsyncClient.put`."""
        key = self._entries.key_of(name)
        await self._store.put(key, self._entries.encode(key, value), ttl=ttl, owner=owner, timeout=timeout)

    async def update(
        self,
        name: str,
        function: Callable[[T], T | Awaitable[T]],
        *,
        default: T | EllipsisType = ...,
        timeout: Timeout = None,
    ) -> T:
        """Replace a value by what a function returns for it, in one step. The key keeps its TTL and owner.

        If another client writes the key meanwhile, the function runs again, so it should do nothing else.
        Concurrent calls of one client take turns, and share a write.

        Args:
            name: the value's name.
            function: gets a copy of the value, and returns the new one, which can't be None. If it raises,
                nothing is changed.
            default: what the function gets if the name has no value.
            timeout: seconds for the whole call, with the function; None: the client's.

        Returns:
            The new value.

        Raises:
            NotFoundError: the name has no value, and there is no default.
            IndefiniteError: the write was sent, and its outcome is unknown.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        entries = self._entries
        key = entries.key_of(name)
        _check_function(function)
        initial = None if default is ... else entries.encode(key, default)

        def encode(new: T, stored: bytes | None) -> Edited[T]:
            if new is None:
                raise InvalidArgumentError(
                    "the function of update() must return the new value, and has returned None; nothing was"
                    " changed",
                    field="function",
                )
            raw = entries.encode(key, new)
            return None if raw == stored else raw, new

        async def encode_later(new: Awaitable[T], stored: bytes | None) -> Edited[T]:
            return encode(await new, stored)

        def edit(stored: bytes | None) -> Edited[T] | Coroutine[Any, Any, Edited[T]]:
            raw = initial if stored is None else stored
            if raw is None:
                raise NotFoundError(f"the key {key!r:.200} has no value to update; put one, or give default=")
            new = function(entries.decode(key, raw))
            return encode_later(new, stored) if inspect.isawaitable(new) else encode(new, stored)

        return await change(self._store, key, edit, timeout, may_guess=False)

    async def delete(self, name: str, *, timeout: Timeout = None) -> bool:
        """Delete the value of a name. Return whether it had one."""
        return bool((await self._store.delete(self._entries.key_of(name), timeout=timeout)).deleted)

    async def keys(self, *, timeout: Timeout = None) -> AsyncIterator[str]:
        """Return all names in the order of their keys, as an async iterator."""
        async for row in scan(self._store, *self._entries.span, keys_only=True, timeout=timeout):
            yield self._entries.name_of(row.key)

    async def items(self, *, timeout: Timeout = None) -> AsyncIterator[tuple[str, T]]:
        """Return all names with their values, as an async iterator. It logs and skips invalid ones."""
        async for row in scan(self._store, *self._entries.span, timeout=timeout):
            with self._entries.skipping_invalid():
                value = self._entries.decode(row.key, row.value)
                yield self._entries.name_of(row.key), value

    def mirror(self, *, max_lag_ms: int | None = None, check_ms: int | None = None) -> AsyncTypedMirror[T]:
        """Return an in-memory copy of all values, which follows the store; see `AsyncClient.mirror`."""
        mirror = self._store.outside.mirror(self._entries.prefix, max_lag_ms=max_lag_ms, check_ms=check_ms)
        return AsyncTypedMirror(mirror, self._entries)


def _check_function(function: object) -> None:
    if not callable(function):
        raise InvalidArgumentError(
            f"update() takes a function of the old value, got {type(function).__name__}; `put` takes a value",
            field="function",
        )


class TypedMapping(SyncWrapper[AsyncTypedMapping[T]]):
    """A typed mapping for threads; see `AsyncTypedMapping`. `Client.mapping` makes it."""

    # `blocking` would hide the type of the values from type checkers.

    __repr__ = repr_of_async

    @overload
    def get(self, name: str, *, timeout: Timeout = None) -> T | None: ...
    @overload
    def get(self, name: str, default: D, *, timeout: Timeout = None) -> T | D: ...
    def get(self, name: str, default: object = None, *, timeout: Timeout = None) -> object:
        """Return the value of a name, or `default` if it has none."""
        return self._run(self._async.get(name, default, timeout=timeout))

    def put(
        self,
        name: str,
        value: T,
        *,
        ttl: float | timedelta | None = None,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> None:
        """Store a value under a name; see `AsyncTypedMapping.put`."""
        self._run(self._async.put(name, value, ttl=ttl, owner=owner, timeout=timeout))

    def update(
        self,
        name: str,
        function: Callable[[T], T],
        *,
        default: T | EllipsisType = ...,
        timeout: Timeout = None,
    ) -> T:
        """Replace a value by what a function returns for it; see `AsyncTypedMapping.update`. The function is
        a plain one, and runs on the calling thread.
        """
        _check_function(function)
        if inspect.iscoroutinefunction(function):
            raise InvalidArgumentError(
                "update() got a coroutine function; only a client of `raftstate.connect_async` takes those",
                field="function",
            )
        return calling_back(
            self._run, function, partial(self._async.update, name, default=default, timeout=timeout)
        )

    def delete(self, name: str, *, timeout: Timeout = None) -> bool:
        """Delete the value of a name. Return whether it had one."""
        return self._run(self._async.delete(name, timeout=timeout))

    def keys(self, *, timeout: Timeout = None) -> Iterator[str]:
        """Return all names in the order of their keys, as an iterator."""
        return SyncIterator(self._async.keys(timeout=timeout), self._run)

    def items(self, *, timeout: Timeout = None) -> Iterator[tuple[str, T]]:
        """Return all names with their values, as an iterator. It logs and skips invalid ones."""
        return SyncIterator(self._async.items(timeout=timeout), self._run)

    def mirror(self, *, max_lag_ms: int | None = None, check_ms: int | None = None) -> TypedMirror[T]:
        """Return an in-memory copy of all values, which follows the store; see `Client.mirror`."""
        return TypedMirror(self._async.mirror(max_lag_ms=max_lag_ms, check_ms=check_ms), self._run)
