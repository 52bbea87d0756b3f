"""Checks etcd's transactions, which may be nested, and refuses wrong ones with etcd's errors."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.machine.limits import TXN_OPERATIONS_MAX
from raftstate.server.machine.types import covers
from raftstate.server.rpc.etcd.conversion import Operation
from raftstate.server.rpc.etcd.errors import NO_KEY, TOO_MANY, invalid
from raftstate.server.rpc.etcd.ranges import check_range

Part = pb.Compare | pb.TxnRequest | Operation
_Span = tuple[bytes, bytes | None]
_DUPLICATE = invalid("duplicate key given in txn request")


def operations(branch: Sequence[pb.RequestOp]) -> list[Any]:
    """Return the requests in a branch."""
    found = []
    for each in branch[:]:
        kind = each.WhichOneof("op")
        if kind is None:
            raise invalid("key not found").error()
        found.append(getattr(each, kind))
    return found


def keeps_something(part: Part) -> bool:
    """Return whether this is a put that keeps the key's value or lease."""
    return isinstance(part, pb.PutRequest) and (part.ignore_value or part.ignore_lease)


def checked_parts(txn: pb.TxnRequest) -> list[Part]:
    """Return all compares, operations and inner transactions, in this order. Inner parts follow."""
    parts: list[Part] = []
    successes, failures, own_count = _add_parts(txn, parts)
    is_nested = len(parts) > own_count
    if is_nested or successes > 1:
        _writes(txn.success)
    if is_nested or failures > 1:
        _writes(txn.failure)
    return parts


def _add_parts(txn: pb.TxnRequest, parts: list[Part]) -> tuple[int, int, int]:
    """Return the length of each branch, and the number of the transaction's own parts."""
    compares = txn.compare
    success = txn.success
    failure = txn.failure
    if len(parts) + len(compares) + len(success) + len(failure) > TXN_OPERATIONS_MAX:
        raise TOO_MANY.error()
    own = [*compares[:], *operations(success), *operations(failure)]
    parts += own
    for each in own:
        if isinstance(each, pb.TxnRequest):
            _add_parts(each, parts)
        elif isinstance(each, pb.RangeRequest):
            check_range(each)
        elif not each.key:
            raise NO_KEY.error()
        elif isinstance(each, pb.PutRequest):
            if each.ignore_value and each.value:
                raise invalid("value is provided").error()
            if each.ignore_lease and each.lease:
                raise invalid("lease is provided").error()
    return len(success), len(failure), len(own)


def _writes(branch: Sequence[pb.RequestOp]) -> tuple[list[bytes], list[_Span]]:
    """Return the keys that a branch may put, and the ranges that it may delete.

    Raise if two of its operations put the same key, or if one deletes a key that another puts.
    """
    position_of: dict[bytes, int] = {}
    deletes: list[tuple[_Span, int]] = []
    for position, each in enumerate(operations(branch)):
        keys = [each.key] if isinstance(each, pb.PutRequest) else []
        spans = [covers(each.key, each.range_end)] if isinstance(each, pb.DeleteRequest) else []
        if isinstance(each, pb.TxnRequest):
            one = _writes(each.success)
            other = _writes(each.failure)
            keys = one[0] + other[0]
            spans = one[1] + other[1]
        if any(position_of.setdefault(key, position) != position for key in keys):
            raise _DUPLICATE.error()
        deletes += [(span, position) for span in spans]
    keys = sorted(position_of)
    positions = [position_of[key] for key in keys]
    for (start, end), position in deletes:
        covered = positions[bisect_left(keys, start) : None if end is None else bisect_left(keys, end)]
        if covered.count(position) != len(covered):
            raise _DUPLICATE.error()
    return keys, [span for span, _ in deletes]
