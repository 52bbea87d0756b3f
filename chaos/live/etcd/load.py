"""A load whose pinned clients speak etcd's API. They share their registers with the library's clients."""

from __future__ import annotations

import grpc
import grpc.aio

from chaos.live.clients import KEY_PREFIX, Answer, Load, Write
from chaos.live.etcd.calls import Calls, was_not_applied
from raftstate.pb.etcd import rpc_pb2 as pb

WATCHED_PREFIX = KEY_PREFIX.removesuffix("/")
"""Covers the registers and their copies."""
COPIES_MAX = 6
"""A transaction also puts its value into some other keys, so that a watch could split its revision."""
TRANSACTIONS = 0.5
"""Their share of the writes."""


class EtcdLoad(Load):
    """Half of the transactions are nested, and half of all calls require a leader."""

    def _pinned_write(self, node: str, key: str, value: int) -> Write:
        if self._random.random() >= TRANSACTIONS:
            return super()._pinned_write(node, key, value)
        old = self._seen.get(key)
        return "cas", [old, value], self._pinned_cas(node, key, old, value)

    def _calls(self, node: str) -> Calls:
        return Calls(self._channel_of[node], require_leader=self._random.random() < 0.5)

    async def _pinned_get(self, node: str, key: str) -> Answer:
        try:
            pair = await self._calls(node).get(key.encode())
        except grpc.aio.AioRpcError:
            return Answer("fail")
        return Answer("ok", None if pair is None else int(pair.value))

    async def _pinned_put(self, node: str, key: str, value: int) -> Answer:
        try:
            done = await self._calls(node).call("/etcdserverpb.KV/Put", _put(key, value), pb.PutResponse)
        except grpc.aio.AioRpcError as error:
            return _refusal(error)
        self._seen[key] = value  # so that many compares hold, and race with each other
        return Answer("ok", revision=done.header.revision)

    async def _pinned_cas(self, node: str, key: str, old: int | None, new: int) -> Answer:
        is_missing = pb.Compare(key=key.encode(), target="VERSION", version=0)
        is_old = (
            is_missing if old is None else pb.Compare(key=key.encode(), target="VALUE", value=b"%d" % old)
        )
        copies = [f"{WATCHED_PREFIX}-copy/{number}" for number in range(self._random.randint(1, COPIES_MAX))]
        puts = [pb.RequestOp(request_put=_put(each, new)) for each in (key, *copies)]
        request = pb.TxnRequest(compare=[is_old], success=puts)
        is_nested = self._random.random() < 0.5
        if is_nested:
            inner = [pb.RequestOp(request_txn=request)]
            request = pb.TxnRequest(compare=[is_missing], success=inner, failure=inner)
        try:
            done = await self._calls(node).txn(request)
        except grpc.aio.AioRpcError as error:
            return _refusal(error)
        deciding = done.responses[0].response_txn if is_nested else done
        if not deciding.succeeded:
            return Answer("fail")
        self._seen[key] = new
        return Answer("ok", revision=done.header.revision)


def _put(key: str, value: int) -> pb.PutRequest:
    return pb.PutRequest(key=key.encode(), value=b"%d" % value)


def _refusal(error: grpc.aio.AioRpcError) -> Answer:
    if was_not_applied(error):
        return Answer("fail", compared=False)
    return Answer("info", answered=error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED)
