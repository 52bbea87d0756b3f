"""One request for many gets or ranges.

It is no method of the wire contract. Its reads are issued together, which nodes and PostgreSQL get as
batches. A transport that can do better than one call for each read implements `ReadingMany`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import GET, RANGE
from raftstate.client.connection.transport import Method, Transport
from raftstate.pb.v1 import common_pb2, kv_pb2

Read = kv_pb2.GetRequest | kv_pb2.RangeRequest


class ReadMany(NamedTuple):
    """Linearizable reads, at least one."""

    reads: Sequence[Read]


class Replies(NamedTuple):
    """The replies to at least one of the reads, by position. Large values may need another request."""

    by_position: dict[int, Any]

    @property
    def header(self) -> common_pb2.ResponseHeader:
        """The header of the oldest state that has answered."""
        headers: list[common_pb2.ResponseHeader] = [reply.header for reply in self.by_position.values()]
        return min(headers, key=lambda header: header.applied_index)


READ_MANY = Method("KV/ReadMany", ReadMany, Replies)


@runtime_checkable
class ReadingMany(Protocol):
    """A transport that makes many reads in one call."""

    async def read_many(self, address: str, request: ReadMany, timeout_s: float, silent_s: float) -> Replies:
        """Answer the request. The other arguments and the errors are those of `Transport.unary`."""


def method_of(read: Read) -> Method[Any, Any]:
    """Return the method that answers a single read."""
    return GET if isinstance(read, kv_pb2.GetRequest) else RANGE


def read_many(
    transport: Transport, address: str, request: ReadMany, timeout_s: float, silent_s: float
) -> Awaitable[Replies]:
    """Do the same as `ReadingMany.read_many` with any transport."""
    if isinstance(transport, ReadingMany):
        return transport.read_many(address, request, timeout_s, silent_s)
    return read_each(
        lambda read: transport.unary(address, method_of(read), read, timeout_s, silent_s), request
    )


async def read_each(send: Callable[[Read], Awaitable[Any]], request: ReadMany) -> Replies:
    """Issue the reads together. If the time is up after some were answered, return those."""
    outcomes = await asyncio.gather(*map(send, request.reads), return_exceptions=True)
    replies = {at: outcome for at, outcome in enumerate(outcomes) if not isinstance(outcome, BaseException)}
    for outcome in outcomes:
        if isinstance(outcome, BaseException) and not (replies and _is_late(outcome)):
            raise outcome
    return Replies(replies)


def _is_late(error: BaseException) -> bool:
    return isinstance(error, RpcFailure) and error.status is StatusCode.DEADLINE_EXCEEDED
