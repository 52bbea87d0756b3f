"""Calls etcd's API at one node. Nothing is ever sent again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from typing import TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from chaos.live.clients import TIMEOUT_S
from raftstate.pb.etcd import rpc_pb2 as pb

Response = TypeVar("Response", bound=Message)
_REQUIRE_LEADER = (("hasleader", "true"),)


def was_not_applied(error: grpc.aio.AioRpcError) -> bool:
    """Return whether an error promises that a write has no effect. After any other, that is unknown."""
    return error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED or error.details() == "etcdserver: no leader"


class Calls:
    """With `require_leader`, a node that has no leader refuses calls and ends streams, instead of waiting."""

    def __init__(self, channel: grpc.aio.Channel, *, require_leader: bool) -> None:
        self._channel = channel
        self._metadata = _REQUIRE_LEADER if require_leader else ()

    async def call(
        self, method: str, request: Message, answer: type[Response], timeout_s: float = TIMEOUT_S
    ) -> Response:
        """Return the answer to a request. Raises AioRpcError."""
        send = self._channel.unary_unary(method, type(request).SerializeToString, answer.FromString)
        response: Response = await send(request, timeout=timeout_s, metadata=self._metadata)
        return response

    async def get(self, key: bytes) -> pb.KeyValue | None:
        """Read a key linearizably. Raises AioRpcError."""
        found = await self.call("/etcdserverpb.KV/Range", pb.RangeRequest(key=key), pb.RangeResponse)
        return found.kvs[0] if found.kvs else None

    async def txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        """Commit a transaction. Raises AioRpcError."""
        return await self.call("/etcdserverpb.KV/Txn", request, pb.TxnResponse)

    @asynccontextmanager
    async def watch(
        self, create: pb.WatchCreate, progress_s: float, timeout_s: float | None
    ) -> AsyncIterator[AsyncIterable[pb.WatchResponse]]:
        """Yield the messages of a watch, and ask for progress at an interval. Reading raises AioRpcError."""

        async def requests() -> AsyncIterator[pb.WatchRequest]:
            yield pb.WatchRequest(create_request=create)
            while True:
                await asyncio.sleep(progress_s)
                yield pb.WatchRequest(progress_request=pb.Empty())

        send = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )
        stream = send(requests(), timeout=timeout_s, metadata=self._metadata)
        try:
            yield stream
        finally:
            stream.cancel()
