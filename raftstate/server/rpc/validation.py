"""Checks requests before a node handles them: malformed bytes, unknown fields, keys out of bounds, undefined
enum values, and other clusters' ids.

The machine itself checks commands. The checks here are for reads, and for the parts of a request that are not
in a command.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from raftstate.errors import InvalidArgumentError, WrongClusterError
from raftstate.pb.v1 import kv_pb2, watch_pb2
from raftstate.protocol.limits import encode_bound, encode_key
from raftstate.server.machine.commands.checks import check_txn_size, find_unknown
from raftstate.server.machine.commands.txn import sort_of
from raftstate.server.machine.reader import Sort, SortTarget
from raftstate.server.machine.types import covers
from raftstate.server.node.service import ReadConsistency
from raftstate.server.rpc.refusals import raise_if_fault

M = TypeVar("M", bound=Message)
E = TypeVar("E", bound=IntEnum)
_CONSISTENCIES = {each.value: each for each in ReadConsistency}


class SortOrder(IntEnum):
    """The sort order of a range. The numbers are those of SortOrder on the wire."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


def parse(kind: type[M], raw: bytes) -> M:
    """Return the message in `raw`. Raises `InvalidArgumentError` if it is malformed or has a field unknown to
    this version.
    """
    message = decode(kind, raw)
    if isinstance(message, kv_pb2.TxnRequest):  # before anything walks over millions of parts
        txn = message.txn
        raise_if_fault(check_txn_size(len(txn.compares) + len(txn.success) + len(txn.failure)))
    check_known(message)
    return message


def decode(kind: type[M], raw: bytes) -> M:
    """Return the message in `raw`. Raises `InvalidArgumentError` if it is malformed."""
    try:
        return kind.FromString(raw)
    except DecodeError as error:
        raise InvalidArgumentError(
            f"the {len(raw)} bytes of the request are no {kind.DESCRIPTOR.full_name}; generate the stub from"
            " this version's .proto files"
        ) from error


def check_known(message: Message) -> None:
    """Raise `InvalidArgumentError` if a message has, at any depth, a field unknown to this version.

    Ignoring the field could answer a different question than the one asked.
    """
    unknown = find_unknown(message)
    if unknown is not None:
        path, number = unknown
        raise InvalidArgumentError(
            f"unknown field: got field number {number} in {path or message.DESCRIPTOR.name}, which this"
            " node's version does not know; upgrade the node or leave the field out",
            field=f"{path}.{number}" if path else str(number),
        )


def check_cluster(asked: int, cluster_id: int) -> None:
    """Raise `WrongClusterError` if a request names another cluster. 0 names none."""
    if asked not in (0, cluster_id):
        raise WrongClusterError(
            f"this node is of cluster {cluster_id:016x}, the request is for cluster {asked:016x}, and was not"
            " run; check the addresses that the client was given",
            field="cluster_id",
        )


def check_range(request: kv_pb2.RangeRequest | watch_pb2.WatchCreate) -> None:
    """Check the keys of a Range or a watch. Raises `InvalidArgumentError`."""
    if request.range_end:
        encode_bound(request.key, "key")
        encode_bound(request.range_end, "range_end")
    else:
        encode_key(request.key)


def check_watch(create: watch_pb2.WatchCreate) -> None:
    """Check the request for a watch, except for its id, which the node checks.

    Raises `InvalidArgumentError`. It also refuses watches that could never have an event, because they must
    be mistakes.
    """
    check_range(create)
    start, end = covers(create.key, create.range_end)
    if end is not None and end <= start:
        raise InvalidArgumentError(
            f"range_end must lie above key, or nothing can happen between them: got key {start!r}, range_end"
            f" {end!r}",
            field="range_end",
        )
    if create.no_put and create.no_delete:
        raise InvalidArgumentError(
            "no_put and no_delete leave nothing to watch; set one of them at most", field="no_delete"
        )


def check_consistency(value: int) -> ReadConsistency:
    """Return the requested freshness of a read. Raises `InvalidArgumentError`."""
    known = _CONSISTENCIES.get(value)
    return _check_enum(ReadConsistency, "consistency", value) if known is None else known


def check_sort(order: int, target: int) -> Sort | None:
    """Return the requested sort order of a Range, as `sort_of`. Raises `InvalidArgumentError`."""
    return sort_of(
        _check_enum(SortOrder, "sort_order", order), _check_enum(SortTarget, "sort_target", target)
    )


def _check_enum(kind: type[E], field: str, value: int) -> E:
    try:
        return kind(value)
    except ValueError as error:
        known = ", ".join(f"{each.value} ({each.name.lower()})" for each in kind)
        raise InvalidArgumentError(f"{field} must be one of {known}, got {value}", field=field) from error
