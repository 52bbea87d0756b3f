"""Converts the client's messages to the JSON that `sql/tables.sql` describes, and the replies back."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any

import msgspec

from raftstate.engines.sql.changes import (
    NEVER_ENCRYPTED,
    POSITION_BITS,
    REVISION_MAX,
    Change,
    Pairs,
    end_of,
    header_of,
    signed,
    unsigned,
)
from raftstate.engines.sql.refusals import refusal
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2, txn_pb2
from raftstate.protocol import wrapped_keys
from raftstate.protocol.limits import PAGE_PAIRS_MAX

_RESULTS = ("=", "!=", ">", "<")
_SORT_TARGETS = ("key", "version", "create_revision", "mod_revision", "value")
_PAIR = Struct(">qqqqQii")

Json = dict[str, Any]


class Head(msgspec.Struct):
    """The state of the store; see the type `head`."""

    store: int
    epoch: int
    revision: int
    last: int
    compacted: int
    swept: int
    lease_due_ms: int
    is_sweep_due: bool
    needed: int
    is_restarted: bool

    def header(self) -> common_pb2.ResponseHeader:
        """Return the header of a response."""
        return header_of(self.store, self.revision)


class Reply(msgspec.Struct):
    """What all replies have."""

    head: Head


class Result(msgspec.Struct):
    """The result of an operation; see the type `result`."""

    place: int | None = None
    count: int | None = None
    more: bool | None = None
    ids: list[int] | None = None
    lease: int | None = None
    refusal: str | None = None


class Answer(msgspec.Struct):
    """The answer to a command; see the type `answer`."""

    serial: int
    revision: int
    refusal: str | None
    subject: int | None
    compacted: int | None
    succeeded: bool | None
    results: list[Result] | None


def bytea(value: bytes) -> str:
    """Return bytes as PostgreSQL reads them."""
    return "\\x" + value.hex()


# ---- requests


def _span(key: bytes, range_end: bytes) -> Json:
    if range_end:
        return {"key": bytea(key), "range_end": bytea(end_of(key, range_end))}
    return {"key": bytea(key)}


def get_json(request: kv_pb2.GetRequest) -> Json:
    """Return a get as an operation."""
    return {
        "key": bytea(request.key),
        "row_limit": 1,
        "revision": min(request.revision, REVISION_MAX) or None,
    }


def range_json(request: kv_pb2.RangeRequest | txn_pb2.RangeOp) -> Json:
    """Return a range as an operation."""
    # In a transaction, one pair more than the limit shows that there are too many.
    pairs_max = PAGE_PAIRS_MAX + isinstance(request, txn_pb2.RangeOp)
    found = _span(request.key, request.range_end)
    found |= {"kind": "range", "row_limit": min(request.limit or pairs_max, pairs_max)}
    if request.revision:
        found["revision"] = min(request.revision, REVISION_MAX)
    descending = request.sort_order == txn_pb2.SORT_ORDER_DESCEND
    if descending or request.sort_target:
        found |= {"sort_by": _SORT_TARGETS[request.sort_target], "descending": descending}
    for flag in ("keys_only", "count_only", "skip_count"):
        if getattr(request, flag, False):
            found[flag] = True
    return found


def _compare_json(compare: txn_pb2.Compare) -> Json:
    target = compare.WhichOneof("target")
    assert target is not None
    found = _span(compare.key, compare.range_end) | {"target": target, "result": _RESULTS[compare.result]}
    if target == "value":
        found["value"] = bytea(compare.value)
    else:
        found["number"] = signed(getattr(compare, target))
    return found


def _operation_json(message: pipeline_pb2.Command | txn_pb2.RequestOp, command: Json) -> Json:
    """Return an operation as JSON. Also note in `command` which encryption keys it needs or deletes."""
    kind = message.WhichOneof("op") or ""
    op = getattr(message, kind)
    if kind == "put":
        return _put_json(op, command)
    if kind == "range":
        return range_json(op)
    if kind in ("compact", "raise_revision"):
        return {"kind": kind, "revision": min(op.revision, REVISION_MAX)}
    if kind == "erase":
        return {"kind": kind, "key": bytea(op.key), "keep_other_history": op.keep_other_history}
    if kind.startswith("lease"):
        return {"kind": kind, "lease": signed(op.id) or None, "ttl_ms": getattr(op, "ttl_ms", None)}
    found = _span(op.key, op.range_end) | {"kind": kind}
    if op.key.startswith(wrapped_keys.PREFIX):
        command.setdefault("wrapped_keys", []).append(bytea(op.key))
    if op.prev_kv:
        found["prev_kv"] = True
    return found


def _put_json(put: txn_pb2.PutCommand, command: Json) -> Json:
    key = put.key
    found: Json = {"kind": "put", "key": bytea(key), "value": bytea(put.value)}
    if put.lease:
        found["lease"] = signed(put.lease)
    if put.needs:
        if (needed := bytea(put.needs)) not in command.setdefault("needs", []):
            command["needs"].append(needed)
    elif not key.startswith(NEVER_ENCRYPTED):
        command["is_clear"] = True
    if put.prev_kv:
        found["prev_kv"] = True
    return found


def command_json(command: pipeline_pb2.Command) -> Json:
    """Return a checked command as a transaction."""
    found: Json = {"serial": command.serial}
    if not command.HasField("txn"):
        found["success"] = [_operation_json(command, found)]
        return found
    txn = command.txn
    if txn.compares:
        found["compares"] = [_compare_json(each) for each in txn.compares[:]]
    found["success"] = [_operation_json(each, found) for each in txn.success[:]]
    found["failure"] = [_operation_json(each, found) for each in txn.failure]
    return found


# ---- replies


def unpack(packed: bytes) -> Pairs:
    """Return the changes that the function `pack` has packed."""
    found: Pairs = {}
    offset = 0
    while offset < len(packed):
        id, prev, created, version, lease, key_bytes, value_bytes = _PAIR.unpack_from(packed, offset)
        key_start = offset + _PAIR.size
        value_start = key_start + key_bytes
        offset = value_start + max(0, value_bytes)  # a negative length marks an erased value
        pair = common_pb2.KeyValue(
            key=packed[key_start:value_start],
            value=packed[value_start:offset],
            create_revision=created,
            mod_revision=abs(id) >> POSITION_BITS,
            version=version,
            lease=lease,
        )
        found.setdefault(id, Change(pair if value_bytes >= 0 else None, prev))
    return found


def pairs_of(ids: Iterable[int] | None, pairs: Pairs) -> list[common_pb2.KeyValue]:
    """Return the pairs with these ids, except those that are erased or swept."""
    return [pair for id in ids or () if id in pairs and (pair := pairs[id].pair) is not None]


def answer_of(command: pipeline_pb2.Command, answer: Answer, pairs: Pairs) -> pipeline_pb2.Answer:
    """Return the answer to a command."""
    results = {result.place: result for result in answer.results or ()}
    kvs = {position: pairs_of(result.ids, pairs) for position, result in results.items()}
    # A stored answer has only the ids of its pairs, and they may be gone when it is asked for again.
    is_stale = any(len(kvs[position]) != len(result.ids or ()) for position, result in results.items())
    if answer.refusal or is_stale:
        error = refusal(
            answer.refusal or "stale", unsigned(answer.subject or 0), answer.compacted or 0, answer.revision
        )
        return pipeline_pb2.Answer(serial=answer.serial, error=error)
    found = pipeline_pb2.Answer(serial=answer.serial, revision=answer.revision)
    if not command.HasField("txn"):
        result = results.get(0, Result())
        if result.lease is not None:
            found.lease.id = unsigned(result.lease)
            found.lease.ttl_ms = result.count or 0
        else:
            found.deleted = result.count or 0
            found.prev_kvs.extend(kvs.get(0, ()))
        return found
    found.txn.succeeded = bool(answer.succeeded)
    add_response = found.txn.responses.add
    for position, op in enumerate((command.txn.success if answer.succeeded else command.txn.failure)[:]):
        response = add_response()
        if op.HasField("put"):
            response.put.SetInParent()
            if kvs.get(position):
                response.put.prev_kv.CopyFrom(kvs[position][0])
        elif op.HasField("delete"):
            response.delete.deleted = results[position].count or 0
            response.delete.prev_kvs.extend(kvs[position])
        else:
            response.range.count = results[position].count or 0
            response.range.more = bool(results[position].more)
            response.range.kvs.extend(kvs[position])
    return found
