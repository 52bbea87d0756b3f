"""A client for etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from raftstate.pb.etcd import rpc_pb2
from tests.proofs.differential.operations import (
    Compact,
    CompactAnswer,
    Compare,
    Delete,
    DeleteAnswer,
    Event,
    Grant,
    KeyValue,
    LeaseAnswer,
    Leases,
    LeasesAnswer,
    Put,
    PutAnswer,
    Range,
    RangeAnswer,
    Refusal,
    Renew,
    Reply,
    Request,
    Revoke,
    TimeToLive,
    Txn,
    TxnAnswer,
    Watch,
)
from tests.proofs.differential.store import REQUEST_TIMEOUT_S, Call, News, StreamWatch, ask, refused

_RESULTS = {"=": 0, ">": 1, "<": 2, "!=": 3}
_TARGETS = {"version": 0, "create_revision": 1, "mod_revision": 2, "value": 3, "lease": 4}
_ORDERS = {"none": 0, "ascend": 1, "descend": 2}
_SORT_TARGETS = {"key": 0, "version": 1, "create_revision": 2, "mod_revision": 3, "value": 4}
_NO_PUT, _NO_DELETE = 0, 1
_DELETE_EVENT = 1
_NO_SUCH_LEASE = Refusal("NOT_FOUND", "requested lease not found")


class Etcd:
    """Sends requests to an etcd. Close it when done."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)
        self._put = self._unary("KV/Put", rpc_pb2.PutResponse)
        self._delete = self._unary("KV/DeleteRange", rpc_pb2.DeleteResponse)
        self._range = self._unary("KV/Range", rpc_pb2.RangeResponse)
        self._txn = self._unary("KV/Txn", rpc_pb2.TxnResponse)
        self._compact = self._unary("KV/Compact", rpc_pb2.Done)
        self._grant = self._unary("Lease/LeaseGrant", rpc_pb2.LeaseResponse)
        self._revoke = self._unary("Lease/LeaseRevoke", rpc_pb2.Done)
        self._time_to_live = self._unary("Lease/LeaseTimeToLive", rpc_pb2.LeaseResponse)
        self._leases = self._unary("Lease/LeaseLeases", rpc_pb2.LeasesResponse)
        self._keep_alive = self._stream("Lease/LeaseKeepAlive", rpc_pb2.LeaseResponse)
        self._watch = self._stream("Watch/Watch", rpc_pb2.WatchResponse)

    def ask(self, request: Request) -> Reply:
        """Send a request in which all references are resolved; return its reply."""
        if isinstance(request, Renew):
            return self._renew(request)
        return ask(self._call(request))

    def watch(self, watch: Watch, start: int) -> StreamWatch:
        """Open a watch at revision `start`, and wait until etcd confirms it."""
        filters = [_NO_PUT] * watch.no_put + [_NO_DELETE] * watch.no_delete
        create = rpc_pb2.WatchCreate(
            key=watch.key,
            range_end=watch.range_end,
            start_revision=start,
            filters=filters,
            prev_kv=watch.prev_kv,
        )
        return StreamWatch(self._watch, rpc_pb2.WatchRequest(create_request=create), _news)

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    def _call(self, request: Request) -> Call:
        match request:
            case Put():
                return Call(self._put, _put_request(request), lambda got: _reply(got, _put_answer(got)))
            case Delete():
                return Call(
                    self._delete, _delete_request(request), lambda got: _reply(got, _delete_answer(got))
                )
            case Range():
                return Call(self._range, _range_request(request), lambda got: _reply(got, _range_answer(got)))
            case Txn():
                return Call(self._txn, _txn_request(request), lambda got: _reply(got, _txn_answer(got)))
            case Compact(revision):
                asked = rpc_pb2.CompactRequest(revision=revision)
                return Call(self._compact, asked, lambda got: _reply(got, CompactAnswer()))
            case Grant(lease, ttl_s):
                asked = rpc_pb2.GrantRequest(ID=lease, TTL=ttl_s)
                return Call(self._grant, asked, lambda got: _reply(got, LeaseAnswer(got.ID, got.TTL, [])))
            case Revoke(lease):
                asked = rpc_pb2.LeaseRequest(ID=lease)
                return Call(self._revoke, asked, lambda got: _reply(got, LeaseAnswer(lease, 0, [])))
            case TimeToLive(lease, keys):
                return Call(self._time_to_live, rpc_pb2.LeaseRequest(ID=lease, keys=keys), _time_to_live)
            case Leases():
                return Call(
                    self._leases,
                    rpc_pb2.Empty(),
                    lambda got: _reply(got, LeasesAnswer(sorted(lease.ID for lease in got.leases))),
                )
        raise AssertionError(f"{request} is not a unary request")

    def _renew(self, request: Renew) -> Reply:
        asked = rpc_pb2.LeaseRequest(ID=request.id)
        call = self._keep_alive(iter([asked]), timeout=REQUEST_TIMEOUT_S)
        try:
            got = next(call)
        except grpc.RpcError as error:
            return refused(error)
        call.cancel()
        # etcd answers with this if the lease does not exist.
        if got.TTL <= 0:
            return Reply(None, _NO_SUCH_LEASE)
        return _reply(got, LeaseAnswer(got.ID, got.TTL, []))

    def _unary(self, path: str, response: Any) -> Callable[..., Any]:
        made: Callable[..., Any] = self._channel.unary_unary(
            f"/etcdserverpb.{path}", _serialized, response.FromString
        )
        return made

    def _stream(self, path: str, response: Any) -> Callable[..., Any]:
        made: Callable[..., Any] = self._channel.stream_stream(
            f"/etcdserverpb.{path}", _serialized, response.FromString
        )
        return made


def _serialized(asked: Any) -> bytes:
    raw: bytes = asked.SerializeToString()
    return raw


# ---- requests


def _put_request(put: Put) -> Any:
    return rpc_pb2.PutRequest(key=put.key, value=put.value, lease=put.lease, prev_kv=put.prev_kv)


def _delete_request(delete: Delete) -> Any:
    return rpc_pb2.DeleteRequest(key=delete.key, range_end=delete.range_end, prev_kv=delete.prev_kv)


def _range_request(asked: Range) -> Any:
    return rpc_pb2.RangeRequest(
        key=asked.key,
        range_end=asked.range_end,
        limit=asked.limit,
        revision=asked.revision,
        sort_order=_ORDERS[asked.order],
        sort_target=_SORT_TARGETS[asked.target],
        keys_only=asked.keys_only,
        count_only=asked.count_only,
    )


def _txn_request(txn: Txn) -> Any:
    return rpc_pb2.TxnRequest(
        compare=list(map(_compare, txn.compares)),
        success=list(map(_operation, txn.success)),
        failure=list(map(_operation, txn.failure)),
    )


def _compare(compare: Compare) -> Any:
    return rpc_pb2.Compare(
        key=compare.key,
        range_end=compare.range_end,
        target=_TARGETS[compare.target],
        result=_RESULTS[compare.result],
        **{compare.target: compare.operand},
    )


def _operation(operation: Put | Delete | Range) -> Any:
    match operation:
        case Put():
            return rpc_pb2.RequestOp(request_put=_put_request(operation))
        case Delete():
            return rpc_pb2.RequestOp(request_delete_range=_delete_request(operation))
        case Range():
            return rpc_pb2.RequestOp(request_range=_range_request(operation))


# ---- answers


def _reply(got: Any, answer: Any) -> Reply:
    return Reply(got.header.revision, answer)


def _pair(kv: Any) -> KeyValue:
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _put_answer(got: Any) -> PutAnswer:
    return PutAnswer(_pair(got.prev_kv) if got.HasField("prev_kv") else None)


def _delete_answer(got: Any) -> DeleteAnswer:
    return DeleteAnswer(got.deleted, list(map(_pair, got.prev_kvs)))


def _range_answer(got: Any) -> RangeAnswer:
    return RangeAnswer(list(map(_pair, got.kvs)), got.more, got.count)


def _txn_answer(got: Any) -> TxnAnswer:
    return TxnAnswer(got.succeeded, list(map(_response, got.responses)))


def _response(got: Any) -> PutAnswer | DeleteAnswer | RangeAnswer:
    if got.HasField("response_put"):
        return _put_answer(got.response_put)
    if got.HasField("response_delete_range"):
        return _delete_answer(got.response_delete_range)
    return _range_answer(got.response_range)


def _time_to_live(got: Any) -> Reply:
    if got.TTL < 0:
        return Reply(None, _NO_SUCH_LEASE)
    return _reply(got, LeaseAnswer(got.ID, got.grantedTTL, sorted(got.keys)))


def _news(got: Any) -> News:
    events = [
        Event(
            "delete" if event.type == _DELETE_EVENT else "put",
            _pair(event.kv),
            _pair(event.prev_kv) if event.HasField("prev_kv") else None,
        )
        for event in got.events
    ]
    return News(got.created, events, f"compacted {got.compact_revision}" if got.canceled else "")
