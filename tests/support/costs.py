"""Counts what a call costs: a client's requests, and the rows that they read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import raftstate
from raftstate.client.connection.many_reads import Replies


@dataclass
class Cost:
    reads: int = 0
    rows: int = 0
    """A get counts as a row even if it finds none."""
    writes: int = 0


@contextmanager
def counting(store: raftstate.Client | raftstate.AsyncClient) -> Iterator[Cost]:
    """Count the requests of a block. Those for encryption keys are left out, because a clock causes them."""
    client: Any = getattr(store, "_async", store)
    cost = Cost()
    read, execute = client._read, client._execute

    async def counted_read(method: Any, request: Any, *others: Any) -> Any:
        reply = await read(method, request, *others)
        if not getattr(request, "key", b"").startswith(b"\x07keys\x00"):
            replies = reply.by_position.values() if isinstance(reply, Replies) else [reply]
            cost.reads += 1
            cost.rows += sum(len(each.kvs) if hasattr(each, "kvs") else 1 for each in replies)
        return reply

    def counted_execute(*arguments: Any, **named: Any) -> Any:
        cost.writes += 1
        return execute(*arguments, **named)

    client._read, client._execute = counted_read, counted_execute
    try:
        yield cost
    finally:
        del client._read, client._execute
