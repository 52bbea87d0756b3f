"""Waits for a silent store, so that it does not end an agent's run whose answers are paid for.

The client sends a write again until it is answered, and the write is applied once. So it only needs a longer
timeout. A read is repeated instead: with a longer timeout, the client would ask another node later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, ParamSpec, Self, TypeVar, cast

from raftstate.client import AsyncClient
from raftstate.errors import DeadlineError, NoLeaderError
from raftstate.models.base.store import Encryption, Store, Txn, encryption_of
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT

P = ParamSpec("P")
T = TypeVar("T")

RETRY_S = 60.0
"""How long to wait for a silent store."""
_PAUSE_S = 0.1
"""Time between two attempts, for reads that fail at once."""


def retry_s(client_timeout_s: float) -> float:
    """Return how long to wait for the store of a client with this timeout.

    If the timeout is shorter than the default, the program wants to know soon.
    """
    return client_timeout_s if client_timeout_s < TIMEOUT_S_DEFAULT else max(client_timeout_s, RETRY_S)


def patient(client: AsyncClient) -> Store:
    """Return a client as a `Store` that waits while it is silent."""
    return Patient(cast(Store, client), retry_s(client.timeout_s))


@dataclass
class Patient:
    """A `Store` whose calls wait for up to `wait_s` seconds, unless they have a timeout of their own."""

    store: Store
    wait_s: float

    def __post_init__(self) -> None:
        self.get, self.range = self._repeating(self.store.get), self._repeating(self.store.range)
        self.put, self.erase = self._waiting(self.store.put), self._waiting(self.store.erase)
        self.watch, self.lease = self.store.watch, self.store.lease
        keys = encryption_of(self.store)
        self.encryption = None if keys is None else _PatientKeys(keys, self)

    def txn(self) -> Txn:
        """See `Store.txn`."""
        return _PatientTxn(self.store.txn(), self)

    def _repeating(self, read: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            now = asyncio.get_running_loop().time
            end = now() + self.wait_s
            while True:
                try:
                    return await read(*args, **kwargs)
                except (DeadlineError, NoLeaderError):
                    if kwargs.get("timeout") is not None or now() + _PAUSE_S >= end:
                        raise
                await asyncio.sleep(_PAUSE_S)

        return call

    def _waiting(self, write: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if kwargs.get("timeout") is None:
                kwargs["timeout"] = self.wait_s
            return await write(*args, **kwargs)

        return call


class _PatientKeys:
    """A client's `Encryption`. Models ask it before they write, and it asks the store now and then."""

    def __init__(self, keys: Encryption, store: Patient) -> None:
        self._keys = keys
        self._store = store

    async def phase(self, timeout: float | None) -> str:
        return await self._store._repeating(self._keys.phase)(timeout=timeout)

    async def owner(self, name: str | None, timeout: float | None, *, returns: bool = True) -> str:
        return await self._store._waiting(self._keys.owner)(name, timeout=timeout, returns=returns)

    async def hash_key(self, owner: str | None, timeout: float | None) -> bytes:
        return await self._store._waiting(self._keys.hash_key)(owner, timeout=timeout)

    def __getattr__(self, name: str) -> Any:
        """Pass on the rest, which sends nothing."""
        return getattr(self._keys, name)


class _PatientTxn:
    def __init__(self, txn: Txn, store: Patient) -> None:
        self._txn = txn
        self.commit = store._waiting(txn.commit)

    def when(self, *compares: Any) -> Self:
        self._txn.when(*compares)
        return self

    def then(self, *operations: Any) -> Self:
        self._txn.then(*operations)
        return self

    def otherwise(self, *operations: Any) -> Self:
        self._txn.otherwise(*operations)
        return self
