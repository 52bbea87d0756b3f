"""How the stream of watches treats what an etcd refuses."""

from __future__ import annotations

from typing import Any, cast

import grpc

from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.etcd.calls import Members
from raftstate.engines.etcd.watches import WatchStream
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, watch_pb2


class Denying:
    """The members of an etcd, and their stream, for a user who may read nothing."""

    def stream(self, *_: object) -> Denying:
        return self

    async def unary(self, address: str, *_: object) -> Any:
        raise RpcFailure(address, grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied", None)

    async def write(self, _: object) -> None:
        """Take the request."""

    async def read(self) -> etcd.WatchResponse:
        reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        return etcd.WatchResponse(created=True, canceled=True, watch_id=-1, cancel_reason=reason)


async def test_a_watch_that_the_user_may_not_have_ends_with_the_reason() -> None:
    stream = WatchStream(cast(Members, Denying()), "etcd://m1:1")
    for watch_id in (7, 8):
        create = watch_pb2.WatchCreate(watch_id=watch_id, key=b"secret")
        await stream.write(watch_pb2.WatchRequest(create=create))
    for watch_id in (7, 8):
        told = await stream.read()
        assert told is not None
        [canceled] = told.canceled
        assert canceled.watch_id == watch_id
        assert canceled.error.code == common_pb2.ERROR_CODE_FAILED_PRECONDITION
        assert "the etcd's user must be allowed to read and write these keys" in canceled.error.message
