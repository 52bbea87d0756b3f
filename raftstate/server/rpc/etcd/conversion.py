"""Converts the parts of etcd's messages to ours, and back."""

from __future__ import annotations

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import txn_pb2
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.types import KeyValue
from raftstate.server.rpc.etcd.errors import NO_KEY, invalid

Operation = pb.RangeRequest | pb.PutRequest | pb.DeleteRequest

_TARGETS = "version", "create_revision", "mod_revision", "value", "lease"
_EQUAL = txn_pb2.Compare.RESULT_EQUAL
_NOT_EQUAL = txn_pb2.Compare.RESULT_NOT_EQUAL
_RESULTS = _EQUAL, txn_pb2.Compare.RESULT_GREATER, txn_pb2.Compare.RESULT_LESS, _NOT_EQUAL


def unsigned(number: int) -> int:
    """Convert etcd's lease id to ours."""
    return number & 0xFFFF_FFFF_FFFF_FFFF


def signed(number: int) -> int:
    """Convert our lease id to etcd's."""
    return number - (number >> 63 << 64)


def fill_pair(message: pb.KeyValue, pair: KeyValue) -> None:
    """Write one of our pairs into an empty message."""
    message.key = pair.key
    message.value = pair.value
    message.version = pair.version
    message.create_revision = pair.create_revision
    message.mod_revision = pair.mod_revision
    if pair.lease:
        message.lease = signed(pair.lease)


def interval(request: pb.RangeRequest | pb.DeleteRequest | pb.Compare) -> tuple[bytes, bytes]:
    """Return a request's key and range_end. Bounds that are too long become ones that cover the same keys."""
    key = request.key
    end = request.range_end
    if not key:
        raise NO_KEY.error()
    if len(key) > KEY_BYTES_MAX:
        key = key[:KEY_BYTES_MAX] + b"\0"
        end = end or key
    if len(end) > KEY_BYTES_MAX:
        end = end[:KEY_BYTES_MAX] + b"\0"
    return key, end


def is_filtered(request: pb.RangeRequest) -> bool:
    """Return whether a range has bounds on revisions."""
    by_mod = request.min_mod_revision or request.max_mod_revision
    return bool(by_mod or request.min_create_revision or request.max_create_revision)


def read_limit(request: pb.RangeRequest) -> int:
    """Return how many pairs to read before they are filtered; 0: all."""
    return 0 if is_filtered(request) else max(0, request.limit)


def fill_put(ours: txn_pb2.PutCommand, put: pb.PutRequest) -> None:
    """Write a put into an empty message."""
    ours.key = put.key
    ours.value = put.value
    if put.lease or put.prev_kv:
        ours.lease = unsigned(put.lease)
        ours.prev_kv = put.prev_kv


def fill_delete(ours: txn_pb2.DeleteCommand, delete: pb.DeleteRequest) -> None:
    """Write a delete into an empty message."""
    ours.key, ours.range_end = interval(delete)
    ours.prev_kv = delete.prev_kv


def fill_compare(ours: txn_pb2.Compare, compare: pb.Compare) -> txn_pb2.Compare:
    """Write a compare into an empty message, and return that."""
    if not (0 <= compare.target < len(_TARGETS) and 0 <= compare.result < len(_RESULTS)):
        raise invalid("unknown kind of compare").error()
    target = _TARGETS[compare.target]
    result = _RESULTS[compare.result]
    operand = getattr(compare, target)
    if target != "value" and operand < 0:
        if target != "lease":  # every key is above a negative number, and none is equal to its unsigned form
            result = _EQUAL if compare.result in (compare.EQUAL, compare.LESS) else _NOT_EQUAL
        operand = unsigned(operand)
    ours.key, ours.range_end = interval(compare)
    ours.result = result
    setattr(ours, target, operand)
    return ours


def fill_operation(ours: txn_pb2.RequestOp, operation: Operation) -> None:
    """Write an operation of a transaction into an empty message."""
    if isinstance(operation, pb.PutRequest):
        fill_put(ours.put, operation)
    elif isinstance(operation, pb.DeleteRequest):
        fill_delete(ours.delete, operation)
    else:
        read = ours.range
        read.key, read.range_end = interval(operation)
        if len(operation.ListFields()) > 1:  # most have only a key
            read.limit = read_limit(operation)
            read.revision = max(0, operation.revision)
            for name in "keys_only", "count_only", "sort_order", "sort_target":
                setattr(read, name, getattr(operation, name))
