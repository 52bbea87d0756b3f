"""Converts the parts of etcd's messages to ours, and back."""

from __future__ import annotations

from typing import Any

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import common_pb2, txn_pb2
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.types import KeyValue
from raftstate.server.rpc.etcd.errors import NO_KEY, invalid

Pair = KeyValue | common_pb2.KeyValue
Operation = pb.RangeRequest | pb.PutRequest | pb.DeleteRequest

_TARGETS = "version", "create_revision", "mod_revision", "value", "lease"
_RESULTS = "RESULT_EQUAL", "RESULT_GREATER", "RESULT_LESS", "RESULT_NOT_EQUAL"


def unsigned(number: int) -> int:
    """Convert etcd's lease id to ours."""
    return number & 0xFFFF_FFFF_FFFF_FFFF


def signed(number: int) -> int:
    """Convert our lease id to etcd's."""
    return number - (number >> 63 << 64)


def fill_pair(message: pb.KeyValue, pair: Pair) -> None:
    """Write one of our pairs into an empty message."""
    message.key, message.value, message.version = pair.key, pair.value, pair.version
    message.create_revision, message.mod_revision = pair.create_revision, pair.mod_revision
    if pair.lease:
        message.lease = signed(pair.lease)


def interval(request: pb.RangeRequest | pb.DeleteRequest | pb.Compare) -> dict[str, Any]:
    """Return a request's key and range_end. Bounds that are too long become ones that cover the same keys."""
    key, end = request.key, request.range_end
    if not key:
        raise NO_KEY.error()
    if len(key) > KEY_BYTES_MAX:
        key = key[:KEY_BYTES_MAX] + b"\0"
        end = end or key
    if len(end) > KEY_BYTES_MAX:
        end = end[:KEY_BYTES_MAX] + b"\0"
    return {"key": key, "range_end": end}


def is_filtered(request: pb.RangeRequest) -> bool:
    """Return whether a range has bounds on revisions."""
    by_mod = request.min_mod_revision or request.max_mod_revision
    return bool(by_mod or request.min_create_revision or request.max_create_revision)


def read_limit(request: pb.RangeRequest) -> int:
    """Return how many pairs to read before they are filtered; 0: all."""
    return 0 if is_filtered(request) else max(0, request.limit)


def put_fields(put: pb.PutRequest) -> dict[str, Any]:
    """Return the fields of our put."""
    return {"key": put.key, "value": put.value, "lease": unsigned(put.lease), "prev_kv": put.prev_kv}


def our_compare(compare: pb.Compare) -> txn_pb2.Compare:
    """Convert a compare."""
    if not (0 <= compare.target < len(_TARGETS) and 0 <= compare.result < len(_RESULTS)):
        raise invalid("unknown kind of compare").error()
    target, result = _TARGETS[compare.target], _RESULTS[compare.result]
    operand = getattr(compare, target)
    if target != "value" and operand < 0:
        if target != "lease":  # every key is above a negative number, and none is equal to its unsigned form
            result = "RESULT_EQUAL" if compare.result in (compare.EQUAL, compare.LESS) else "RESULT_NOT_EQUAL"
        operand = unsigned(operand)
    return txn_pb2.Compare(result=result, **interval(compare), **{target: operand})


def our_operation(operation: Operation) -> txn_pb2.RequestOp:
    """Convert an operation of a transaction."""
    if isinstance(operation, pb.PutRequest):
        return txn_pb2.RequestOp(put=put_fields(operation))
    if isinstance(operation, pb.DeleteRequest):
        return txn_pb2.RequestOp(delete={"prev_kv": operation.prev_kv, **interval(operation)})
    names = "keys_only", "count_only", "sort_order", "sort_target"
    same = {name: getattr(operation, name) for name in names}
    limits = {"limit": read_limit(operation), "revision": max(0, operation.revision)}
    return txn_pb2.RequestOp(range=same | limits | interval(operation))
