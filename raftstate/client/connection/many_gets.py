"""One request for many keys.

It is no method of the wire contract. Its gets are issued together, which nodes and PostgreSQL get as batches.
A transport that doesn't batch gets implements `GettingMany`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import GET
from raftstate.client.connection.transport import Method, Transport
from raftstate.pb.v1 import common_pb2, kv_pb2

Replies = dict[bytes, kv_pb2.GetResponse]


class GetMany(NamedTuple):
    """A linearizable read of at least one key. `revision`: 0 for the latest."""

    keys: Sequence[bytes]
    revision: int

    def gets(self) -> list[kv_pb2.GetRequest]:
        """Return a request for each key."""
        return [kv_pb2.GetRequest(key=key, revision=self.revision) for key in self.keys]


class GotMany(NamedTuple):
    """The replies for at least one of the keys. If values are large, the others need another request."""

    replies: Replies

    @property
    def header(self) -> common_pb2.ResponseHeader:
        """The header of the oldest state that has answered."""
        return min((reply.header for reply in self.replies.values()), key=lambda each: each.applied_index)


GET_MANY = Method("KV/GetMany", GetMany, GotMany)


@runtime_checkable
class GettingMany(Protocol):
    """A transport that reads many keys in one call."""

    async def get_many(self, address: str, request: GetMany, timeout_s: float, silent_s: float) -> GotMany:
        """Answer the request. The other arguments and the errors are those of `Transport.unary`."""


def get_many(
    transport: Transport, address: str, request: GetMany, timeout_s: float, silent_s: float
) -> Awaitable[GotMany]:
    """Do the same as `GettingMany.get_many` with any transport."""
    if isinstance(transport, GettingMany):
        return transport.get_many(address, request, timeout_s, silent_s)
    return get_each(lambda get: transport.unary(address, GET, get, timeout_s, silent_s), request)


async def get_each(
    get: Callable[[kv_pb2.GetRequest], Awaitable[kv_pb2.GetResponse]], request: GetMany
) -> GotMany:
    """Issue the gets together. If the time is up after some were answered, return those."""
    outcomes = await asyncio.gather(*map(get, request.gets()), return_exceptions=True)
    pairs = zip(request.keys, outcomes, strict=True)
    replies = {key: outcome for key, outcome in pairs if not isinstance(outcome, BaseException)}
    for outcome in outcomes:
        if isinstance(outcome, BaseException) and not (replies and _is_late(outcome)):
            raise outcome
    return GotMany(replies)


def _is_late(error: BaseException) -> bool:
    return isinstance(error, RpcFailure) and error.status is StatusCode.DEADLINE_EXCEEDED
