"""The base of all stores that wrap another store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self

from raftstate.errors import ConflictError
from raftstate.models.base.change import Change, claim_ended
from raftstate.models.base.store import Committed, Lease, Row, Store, Timeout, Txn, Watch
from raftstate.protocol.operations import Put
from raftstate.protocol.types import PutResult, RangeResult

Middleware = Callable[[Change, Sequence[Any], Timeout], Awaitable[Committed]]
"""Commits a transaction. It gets the change, the operations for a refusal, and the timeout."""


async def send(store: Store, change: Change, timeout: Timeout, otherwise: Sequence[Any] = ()) -> Committed:
    """Commit a change once, and return the result."""
    if isinstance(store, MiddlewareStore):  # its transaction would only put the change together again
        return await store._middleware(change, otherwise, timeout)
    txn = store.txn().when(*change.compares).then(*change.operations)
    return await (txn.otherwise(*otherwise) if otherwise else txn).commit(timeout=timeout)


class MiddlewareStore:
    """A `Store` that commits its writes by `middleware`, and passes all else on to the `inner` store.

    The middleware can add compares and operations to each write. A subclass can also replace other calls.
    """

    def __init__(self, inner: Store, middleware: Middleware) -> None:
        self.inner = inner
        self.encryption = inner.encryption
        self.timeout_s = inner.timeout_s
        self.outside = inner.outside
        self._middleware = middleware

    @property
    def is_one_commit(self) -> bool:
        """Whether the inner store is that of a running function of `together`."""
        return self.inner.is_one_commit

    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        """Read a key from the inner store."""
        return await self.inner.get(key, **named)

    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        """Read several keys from the inner store, at one revision."""
        return await self.inner.get_many(keys, **named)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        """Read a range of keys from the inner store."""
        return await self.inner.range(start, end, **named)

    async def put(self, key: bytes, value: bytes, /, *, timeout: Timeout = None) -> PutResult:
        """Write a key through the middleware. Raises `refusal` if one of its compares fails."""
        done = await self._middleware(Change((), (Put(key, value),)), (), timeout)
        if not done.succeeded:
            raise self.refusal()
        return PutResult(done.revision)

    def txn(self) -> Txn:
        """Begin a transaction that commits through the middleware."""
        return _Txn(self._middleware)

    async def erase(self, key: bytes, /, *, timeout: Timeout = None) -> object:
        """Erase keys and their history in the inner store."""
        return await self.inner.erase(key, timeout=timeout)

    def watch(self, key: bytes | None = None, /, **named: Any) -> Watch:
        """Watch keys of the inner store."""
        return self.inner.watch(key, **named)

    def lease(self, ttl: float, *, give_up: bool) -> Lease:
        """Return a lease of the inner store."""
        return self.inner.lease(ttl, give_up=give_up)

    def refusal(self) -> ConflictError:
        """Return the error for a refused put. Only a claim's compare can refuse one."""
        return self.inner.refusal() if isinstance(self.inner, MiddlewareStore) else claim_ended()


class _Txn:
    def __init__(self, middleware: Middleware) -> None:
        self._middleware = middleware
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

    async def commit(self, *, timeout: Timeout = None) -> Committed:
        return await self._middleware(self._change, self._otherwise, timeout)
