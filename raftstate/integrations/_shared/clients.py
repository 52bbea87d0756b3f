"""Checks that an integration got the right kind of client (threads or asyncio), or opens one for a URL."""

from __future__ import annotations

from collections.abc import Coroutine
from types import TracebackType
from typing import Any, Self, TypeVar

import raftstate
from raftstate._util.loop_calls import Call, cut_off_error
from raftstate.client.runtime.pickling import HoldsClient
from raftstate.errors import InvalidArgumentError
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.models.base.store import Store

T = TypeVar("T")


def for_threads(store: raftstate.Client) -> raftstate.Client:
    """Return the client. Raises `InvalidArgumentError` if it is for asyncio, or no client."""
    _check(store, raftstate.AsyncClient, "a client for threads, as raftstate.connect returns it")
    return store


def for_asyncio(store: raftstate.AsyncClient) -> Store:
    """Return the client as a `Store` that retries in an outage. Raises `InvalidArgumentError` if it is for
    threads, or no client.
    """
    _check(store, raftstate.Client, "a client for asyncio, as raftstate.connect_async returns it")
    return RetryingStore(store)


def _check(store: object, wrong_class: type, wanted: str) -> None:
    if isinstance(store, wrong_class) or not hasattr(store, "txn"):
        got = (wrong_class if isinstance(store, wrong_class) else type(store)).__name__
        raise InvalidArgumentError(f"store must be {wanted}; got {got}", field="store")


class WithClient(HoldsClient):
    """A base for integrations that take a URL, or a client for threads, and serve threads and event loops."""

    client: raftstate.Client
    """The client of the store."""

    def _open(self, store: str | raftstate.Client | None) -> None:
        self.client = store if isinstance(store, raftstate.Client) else raftstate.connect(store)
        self._is_owner = self.client is not store

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the client, if this has opened it."""
        if self._is_owner:
            self.client.close()

    async def _do(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that uses the store on the client's own event loop."""
        call = Call(work)
        self.client._begin(call)
        return await call.unless_cut_off(cut_off_error)
