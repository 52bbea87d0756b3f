"""Converts values and errors between raftstate's and etcd's messages."""

from __future__ import annotations

from typing import cast

from raftstate.client.connection.errors import RpcFailure, StatusCode, not_applied
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.protocol.limits import ALL_KEYS

KEYS_END = b"\xff\xff"
"""Keys from here on are reserved for raftstate. Ranges without an end stop here."""
NUMBER_MAX = (1 << 63) - 1
"""etcd's numbers are signed. Larger values are clamped to this, which is also above everything that
exists.
"""

_TARGETS = {
    "version": etcd.Compare.VERSION,
    "create_revision": etcd.Compare.CREATE,
    "mod_revision": etcd.Compare.MOD,
    "value": etcd.Compare.VALUE,
    "lease": etcd.Compare.LEASE,
}
_RESULTS = {
    txn_pb2.Compare.RESULT_EQUAL: etcd.Compare.EQUAL,
    txn_pb2.Compare.RESULT_NOT_EQUAL: etcd.Compare.NOT_EQUAL,
    txn_pb2.Compare.RESULT_GREATER: etcd.Compare.GREATER,
    txn_pb2.Compare.RESULT_LESS: etcd.Compare.LESS,
}

_REFUSALS = {
    StatusCode.INVALID_ARGUMENT: common_pb2.ERROR_CODE_INVALID,
    StatusCode.NOT_FOUND: common_pb2.ERROR_CODE_LEASE_NOT_FOUND,
    StatusCode.OUT_OF_RANGE: common_pb2.ERROR_CODE_OUT_OF_RANGE,
    StatusCode.RESOURCE_EXHAUSTED: common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED,
    StatusCode.FAILED_PRECONDITION: common_pb2.ERROR_CODE_FAILED_PRECONDITION,
    StatusCode.PERMISSION_DENIED: common_pb2.ERROR_CODE_FAILED_PRECONDITION,
    StatusCode.UNAUTHENTICATED: common_pb2.ERROR_CODE_FAILED_PRECONDITION,
    StatusCode.UNIMPLEMENTED: common_pb2.ERROR_CODE_UNIMPLEMENTED,
}
"""These statuses mean that the etcd has not done what was requested."""

TOO_MANY_OPERATIONS = "too many operations"
REPLY_TOO_LARGE = "CLIENT: Received message larger than max"
"""Part of gRPC's message for an answer that is too large for this client."""
_TOO_LARGE = (
    "an etcd takes 1.5 MiB in one write, unless it was started with a higher --max-request-bytes; store"
    " large data elsewhere, and only its address here"
)
FULL = "space exceeded"
"""Part of an etcd's error if it is full. The write may be stored nevertheless."""
_HINTS = {
    "request is too large": _TOO_LARGE,
    "received message larger than max": _TOO_LARGE,
    TOO_MANY_OPERATIONS: "an etcd takes 126 operations in one list, unless it was started with a higher"
    " --max-txn-ops; split the transaction",
    FULL: "compact and defragment the etcd, disarm its alarm, or raise --quota-backend-bytes",
    "permission denied": "the etcd's user must be allowed to read and write these keys, and all keys with the"
    " prefix \\xff\\xffraftstate/, where raftstate notes which writes are done. The keys of models begin"
    " with \\x07. Give etcdctl these bytes as $'...' in bash",
}


def number(value: int) -> int:
    """Clamp a number to etcd's range."""
    return min(value, NUMBER_MAX)


def end_of(range_end: bytes) -> bytes:
    """Return the end of an interval, without raftstate's reserved keys."""
    return KEYS_END if range_end == ALL_KEYS or range_end > KEYS_END else range_end


# ---- requests


def range_request(query: kv_pb2.RangeRequest | txn_pb2.RangeOp) -> etcd.RangeRequest:
    """Convert a range request to etcd's form."""
    return etcd.RangeRequest(
        key=query.key,
        range_end=end_of(query.range_end),
        limit=number(query.limit),
        revision=number(query.revision),
        sort_order=cast("etcd.RangeRequest.Order", query.sort_order),  # both enums have our numbers
        sort_target=cast("etcd.RangeRequest.Target", query.sort_target),
        keys_only=query.keys_only,
        count_only=query.count_only,
    )


def fill_compare(target: etcd.Compare, compare: txn_pb2.Compare) -> None:
    """Convert a compare to etcd's form."""
    kind = compare.WhichOneof("target")
    target.key = compare.key
    target.range_end = end_of(compare.range_end)
    target.result = _RESULTS[compare.result]
    target.target = _TARGETS[kind]
    operand = getattr(compare, kind)
    setattr(target, kind, operand if kind == "value" else number(operand))


def fill_operation(target: etcd.RequestOp, operation: txn_pb2.RequestOp) -> None:
    """Convert a transaction's operation to etcd's form."""
    kind = operation.WhichOneof("op")
    if kind == "put":
        put = operation.put
        target.request_put.key = put.key
        target.request_put.value = put.value
        target.request_put.lease = number(put.lease)
        target.request_put.prev_kv = put.prev_kv
    elif kind == "delete":
        delete = operation.delete
        target.request_delete_range.key = delete.key
        target.request_delete_range.range_end = end_of(delete.range_end)
        target.request_delete_range.prev_kv = delete.prev_kv
    else:
        target.request_range.CopyFrom(range_request(operation.range))


# ---- answers


def header(found: etcd.Header) -> common_pb2.ResponseHeader:
    """Return the header of a reply. etcd's revisions take the place of log indexes."""
    return common_pb2.ResponseHeader(
        cluster_id=found.cluster_id,
        node_id=found.member_id,
        revision=found.revision,
        applied_index=found.revision,
        term=found.raft_term,
    )


def pair(kv: etcd.KeyValue) -> common_pb2.KeyValue:
    """Return a pair."""
    return common_pb2.KeyValue(
        key=kv.key,
        value=kv.value,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease % (1 << 64),  # etcd's clients may choose a negative id
    )


def response(found: etcd.ResponseOp) -> txn_pb2.ResponseOp:
    """Return the result of a transaction's operation."""
    kind = found.WhichOneof("op")
    result = txn_pb2.ResponseOp()
    if kind == "response_put":
        result.put.SetInParent()
        if found.response_put.HasField("prev_kv"):
            result.put.prev_kv.CopyFrom(pair(found.response_put.prev_kv))
    elif kind == "response_delete_range":
        result.delete.deleted = found.response_delete_range.deleted
        result.delete.prev_kvs.extend(map(pair, found.response_delete_range.prev_kvs))
    else:
        result.range.more = found.response_range.more
        result.range.count = found.response_range.count
        result.range.kvs.extend(map(pair, found.response_range.kvs))
    return result


# ---- errors


def error_of(failure: RpcFailure) -> common_pb2.Error:
    """Return the error for a failed write. Without an answer from the etcd, its outcome is unknown."""
    if failure.error is not None:
        return failure.error
    if REPLY_TOO_LARGE in failure.text:
        text = f"the answer is too large ({failure.text}); read less in one transaction"
        return not_applied(common_pb2.ERROR_CODE_STALE, text)
    code = _REFUSALS.get(failure.status)
    if code is None:
        return common_pb2.Error(
            code=common_pb2.ERROR_CODE_NO_LEADER, outcome=common_pb2.OUTCOME_UNKNOWN, message=failure.text
        )
    hint = next((hint for sign, hint in _HINTS.items() if sign in failure.text), "")
    if hint is _TOO_LARGE:
        code = common_pb2.ERROR_CODE_INVALID
    return not_applied(code, f"{failure.text}: {hint}" if hint else failure.text)
