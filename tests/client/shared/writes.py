"""Lets a test step in while a client's transaction is under way."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import raftstate
from raftstate.client.txn import TxnCommand

Around = Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]


@contextmanager
def around_transactions(store: raftstate.AsyncClient, around: Around) -> Iterator[None]:
    """Send each transaction by calling `around` with a function that sends it."""
    write = store._write

    def wrapped(operation: Any, timeout: Any) -> Awaitable[Any]:
        if isinstance(operation, TxnCommand):
            return around(lambda: write(operation, timeout))
        return write(operation, timeout)

    store._write = wrapped
    try:
        yield
    finally:
        del store._write


class Gate:
    """An `Around` that holds transactions back until `opened` is set. `reached`: one has come."""

    def __init__(self) -> None:
        self.reached = asyncio.Event()
        self.opened = asyncio.Event()

    async def __call__(self, send: Callable[[], Awaitable[Any]]) -> Any:
        self.reached.set()
        await self.opened.wait()
        return await send()
