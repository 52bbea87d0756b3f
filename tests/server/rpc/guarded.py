"""A node whose cluster has users."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
from google.protobuf.message import Message

from raftstate.pb.v1 import (
    common_pb2,
    kv_pb2,
    pipeline_pb2,
    watch_pb2,
)
from raftstate.protocol.framing import Frames, Kind, opening
from raftstate.server.machine.rows.user_records import Right, UserChange
from raftstate.server.machine.types import ByUser, ChangeUsers, Item
from raftstate.server.machine.users import OPERATIONS, OWNER
from raftstate.server.rpc.methods import UnaryMethod, methods_of
from raftstate.server.rpc.server import RpcServer
from tests.server.rpc.fake_node import FakeNode

SECRET = "the-node's-own"
KEY = b"a/1"
RIGHTS = {
    **{f"{action} a/": Right(action, b"a/") for action in ("r", "w", "rw")},
    **{f"{action} b/": Right(action, b"b/") for action in ("r", "w", "rw")},
    **{action: Right(action) for action in OPERATIONS},
}
REPLIES = {
    "Pipeline/Write": pipeline_pb2.BatchReply,
    "KV/Read": kv_pb2.ReadReply,
    "Watch/Watch": watch_pb2.WatchResponse,
}


class Guarded:
    """A node whose cluster has a user `root`, and one for each right."""

    def __init__(
        self, node: FakeNode, server: RpcServer, channel: grpc.aio.Channel, stream_port: int
    ) -> None:
        self.node = node
        self.server = server
        self.channel = channel
        self.stream_port = stream_port

    async def change(self, change: Any) -> None:
        await self.node.write(changing(change), commands=1, timeout_s=1)

    async def ask(self, name: str, request: Message, token: str) -> common_pb2.Error | None:
        """Call a method over gRPC. Return the error of its answer, if any."""
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        method = methods_of(self.node)[name]
        path = f"/raftstate.v1.{name}"
        try:
            if isinstance(method, UnaryMethod):
                await self.channel.unary_unary(path, request_serializer=type(request).SerializeToString)(
                    request, metadata=metadata, timeout=10
                )
                return None
            call = self.channel.stream_stream(
                path,
                request_serializer=type(request).SerializeToString,
                response_deserializer=REPLIES[name].FromString,
            )(metadata=metadata, timeout=10)
            await call.write(request)
            reply = await call.read()
            call.cancel()
            return error_in(reply)
        except grpc.aio.AioRpcError as failure:
            if failure.details() == "Internal error from Core":
                # The refusal came before the request was sent, and then gRPC's client loses it.
                return await self.ask(name, request, token)
            return trailer_of(failure)

    async def ask_stream(self, name: str, request: Message, token: str) -> common_pb2.Error | None:
        """Call a streaming method over plain TCP."""
        _, frames = await asyncio.get_running_loop().create_connection(
            lambda: Frames(1 << 20), "127.0.0.1", self.stream_port
        )
        try:
            frames.send(Kind.OPEN, opening(self.server.streams.token, name, token))
            opened = await frames.receive()
            assert opened is not None
            assert opened.kind == Kind.OPENED
            frames.send(Kind.MESSAGE, request.SerializeToString())
            answer = await frames.receive()
        finally:
            frames.abort()
        assert answer is not None
        if answer.kind == Kind.REFUSED:
            return common_pb2.Error.FromString(answer.body[1:])
        return error_in(REPLIES[name].FromString(answer.body))


def changing(change: UserChange) -> Item:
    """Return a change of users as the owner of a node's files writes it to the log, whether or not there are
    users yet."""
    return ByUser(OWNER, 0, ChangeUsers(change))


def trailer_of(failure: grpc.aio.AioRpcError) -> common_pb2.Error:
    return common_pb2.Error.FromString(failure.trailing_metadata()["raftstate-error-bin"])


def error_in(reply: Any) -> common_pb2.Error | None:
    """Return the error in a stream's reply that holds one answer."""
    for answer in (*getattr(reply, "answers", ()), *getattr(reply, "canceled", ())):
        if answer.HasField("error"):
            return answer.error  # type: ignore[no-any-return]
    return None


def token_of(right: str) -> str:
    return f"token-of-{right}"
