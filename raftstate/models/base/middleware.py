"""A store whose transactions pass through a function, which can add compares and operations to each."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self

from raftstate.models.base.change import Change, claim_ended
from raftstate.models.base.claim import FencedStore
from raftstate.models.base.store import Committed, Store, Txn
from raftstate.protocol.operations import Put
from raftstate.protocol.types import PutResult

Middleware = Callable[[Change, Sequence[Any], float | None], Awaitable[Committed]]
"""Commits a transaction. It gets the change, the operations for a refusal, and the timeout."""


async def send(
    store: Store, change: Change, timeout: float | None, otherwise: Sequence[Any] = ()
) -> Committed:
    """Commit a change once, and return the result."""
    txn = store.txn().when(*change.compares).then(*change.operations)
    return await txn.otherwise(*otherwise).commit(timeout=timeout)


class MiddlewareStore:
    """A `Store` that lets `hook` commit its writes."""

    def __init__(self, store: Store, hook: Middleware) -> None:
        self._store = store
        self._hook = hook

    async def put(self, key: bytes, value: bytes, /, *, timeout: float | None = None) -> PutResult:
        """See `Store.put`."""
        done = await self._hook(Change((), (Put(key, value),)), (), timeout)
        if not done.succeeded:
            raise self._store.lost() if isinstance(self._store, FencedStore) else claim_ended()
        return PutResult(done.revision)

    def txn(self) -> Txn:
        """See `Store.txn`."""
        return _Txn(self._hook)

    def __getattr__(self, name: str) -> Any:
        """Pass on the other calls, which put nothing."""
        return getattr(self._store, name)


class _Txn:
    def __init__(self, hook: Middleware) -> None:
        self._hook = hook
        self._change = Change()
        self._otherwise: list[Any] = []

    def when(self, *compares: Any) -> Self:
        self._change += Change(compares)
        return self

    def then(self, *operations: Any) -> Self:
        self._change += Change((), operations)
        return self

    def otherwise(self, *operations: Any) -> Self:
        self._otherwise += operations
        return self

    async def commit(self, *, timeout: float | None = None) -> Committed:
        return await self._hook(self._change, self._otherwise, timeout)
