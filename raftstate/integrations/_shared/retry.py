"""Retries during an outage, so that an expensive agent run doesn't fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, Literal, TypeVar

from typing_extensions import override

from raftstate.errors import DeadlineError, NoLeaderError
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Encryption, Row, Store, range_many
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.protocol.types import PutResult, RangeResult, Timeout

T = TypeVar("T")

RETRY_S = 60.0
"""How long to retry while the store does not answer."""
_PAUSE_S = 0.1
"""Time between two attempts, for reads that fail at once."""


def retry_s(client_timeout_s: float) -> float:
    """Return how long to wait for the store of a client with this timeout.

    If the timeout is shorter than the default, the program wants to know soon.
    """
    return client_timeout_s if client_timeout_s < TIMEOUT_S_DEFAULT else max(client_timeout_s, RETRY_S)


class RetryingStore(MiddlewareStore):
    """A `Store` whose calls go on for `retry_s`, unless they have a timeout of their own."""

    def __init__(self, store: Store) -> None:
        super().__init__(store, self._commit)
        self._retry_s = retry_s(store.timeout_s)
        self.encryption = None if store.encryption is None else _RetryingKeys(store.encryption, self)

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        return await self.read(self.inner.get, key, **named)

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        return await self.read(self.inner.get_many, keys, **named) if keys else []

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        return await self.read(self.inner.range, start, end, **named)

    async def _range_many(
        self, spans: Sequence[tuple[bytes, bytes]], limit: int, keys_only: bool, timeout: Timeout
    ) -> list[RangeResult]:
        return await self.read(
            range_many, self.inner, spans, limit=limit, keys_only=keys_only, timeout=timeout
        )

    @override
    async def put(self, key: bytes, value: bytes, /, *, timeout: Timeout = None) -> PutResult:
        return await self.inner.put(key, value, timeout=self.write_timeout(timeout))

    @override
    async def erase(self, key: bytes, /, *, timeout: Timeout = None) -> object:
        return await self.inner.erase(key, timeout=self.write_timeout(timeout))

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        return await send(self.inner, change, self.write_timeout(timeout), otherwise)

    def write_timeout(self, timeout: Timeout) -> float | timedelta:
        """Return the timeout for a write. Only the client can send a write again without doubling it."""
        return self._retry_s if timeout is None else timeout

    async def read(self, call: Callable[..., Awaitable[T]], *arguments: Any, **named: Any) -> T:
        """Make a call that changes nothing, and repeat it while no node answers."""
        now = asyncio.get_running_loop().time
        end = now() + self._retry_s
        while True:
            try:
                return await call(*arguments, **named)
            except (DeadlineError, NoLeaderError):
                if named.get("timeout") is not None or now() + _PAUSE_S >= end:
                    raise
            await asyncio.sleep(_PAUSE_S)


class _RetryingKeys:
    """Adds the same retries to a client's `Encryption`, which may read the store before a model writes."""

    def __init__(self, keys: Encryption, store: RetryingStore) -> None:
        self._keys = keys
        self._store = store

    async def phase(self, timeout: Timeout) -> Literal["announced", "moving", "encrypted"]:
        return await self._store.read(self._keys.phase, timeout=timeout)

    async def owner(self, name: str | None, timeout: Timeout, *, returns: bool = True) -> str:
        return await self._keys.owner(name, self._store.write_timeout(timeout), returns=returns)

    async def hash_key(self, owner: str | None, timeout: Timeout) -> bytes:
        return await self._keys.hash_key(owner, self._store.write_timeout(timeout))

    def hashed(self, owner: str) -> bytes | None:
        return self._keys.hashed(owner)

    @property
    def has_forgotten(self) -> bool:
        return self._keys.has_forgotten
