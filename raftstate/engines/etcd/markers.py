"""Makes transactions run only once on an etcd, however often they are sent.

Each write of a session has a serial that is never used again, and a marker: a key that records that it ran.
Its transaction is sent in this form:

    if the marker of its serial is there:  note that it was repeated
    else:                                  the transaction; whichever branch runs also sets the marker

So the marker shows whether the transaction was done, at which revision, and which branch ran. To repeat the
answer, the branch's reads are repeated at that revision. A branch that only reads also sets the marker,
because a late copy of the request might find other compare results. A transaction without any writes needs no
marker: running it again gives an equally good answer.

The open serials of a session lie within a window, so every 128th serial can reuse the key of a marker. The
value of a marker only grows. So a late copy finds a higher value and does not run. The window is small,
because for each put under a lease, etcd checks the user's right to all keys of that lease (since 3.4.44,
3.5.30 and 3.6.11).

If puts need keys, the transaction is nested in one more that compares these. If one is missing, the marker
says so, and no late copy runs when the key exists again.

A branch that would delete a range with encryption keys is *barred*: it only sets the marker, which says so.

An etcd's space quota counts only puts at the top of a transaction (before 3.5.33, 3.6.14 and 3.7.1). Noting
the repetition is such a put, and it counts even if it does not run. Without it, raftstate could fill the disk
while the etcd refuses the writes of others. Deletes do without it, because they must work on a full etcd.

All markers of a session are attached to one lease and end with it. An etcd refuses puts under an ended lease.
So a late copy does not run after the markers are gone, either, and no write can reach another etcd than the
one that granted the lease.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from raftstate.client.connection.engine import ETCD
from raftstate.engines.etcd.messages import (
    KEYS_END,
    end_of,
    fill_compare,
    fill_operation,
    pair,
    range_request,
    response,
)
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import txn_pb2

MARKERS_PREFIX = KEYS_END + b"raftstate/"

# The states of a write in its marker.
_ELSE = 0
"""The `else` branch ran."""
_THEN = 1
"""The `then` branch ran."""
_GIVEN_UP = 2
"""The write was given up."""
_REFUSED = 3
"""The write lacked a key."""
_BARRED = 4
"""The write's compares chose a barred branch."""

_VALUE = struct.Struct(">QB")


class Marker(NamedTuple):
    """Identifies a write's marker. `lease_id`: the session's lease."""

    lease_id: int
    serial: int

    @property
    def key(self) -> bytes:
        """The key of the marker."""
        return MARKERS_PREFIX + b"%016x/%04x" % (self.lease_id, self.serial % ETCD.session_window)

    @property
    def repeated_key(self) -> bytes:
        """The key that the session's repeated requests put."""
        return MARKERS_PREFIX + b"%016x/repeated" % self.lease_id


class Done(NamedTuple):
    """The contents of the marker of a finished write."""

    revision: int
    succeeded: bool
    lacked_key: bool
    was_barred: bool


def once_request(txn: txn_pb2.TxnCommand, marker: Marker, barred: Container[bool]) -> etcd.TxnRequest:
    """Return a transaction in the form that runs only once. `barred`: the branches, by `succeeded`."""
    request, inner = _unless_marked(marker)
    needs = _needs(txn)
    if needs:
        for key in needs:
            inner.compare.add(key=key, target=etcd.Compare.VERSION, result=etcd.Compare.GREATER, version=0)
        _put_marker(inner.failure.add(), marker, _REFUSED)
        inner = inner.success.add().request_txn
    for compare in txn.compares:
        fill_compare(inner.compare.add(), compare)
    is_write = sets_marker(txn)
    if any(operation.HasField("put") for operation in (*txn.success, *txn.failure)):
        counted = request.success.add().request_put
        counted.key = marker.repeated_key
        counted.lease = marker.lease_id
    for branch, operations, ran in ((inner.success, txn.success, _THEN), (inner.failure, txn.failure, _ELSE)):
        if (ran == _THEN) in barred:
            _put_marker(branch.add(), marker, _BARRED)
            continue
        if is_write and (txn.compares or ran == _THEN):  # etcd also checks puts that can't run
            _put_marker(branch.add(), marker, ran)
        for operation in operations:
            fill_operation(branch.add(), operation)
    return request


def sets_marker(txn: txn_pb2.TxnCommand) -> bool:
    """Return whether a transaction sets its marker when it runs."""
    return any(map(_is_write, (*txn.success, *txn.failure)))


def give_up_request(marker: Marker) -> etcd.TxnRequest:
    """Return a request that prevents a write from ever running, if it has not run yet."""
    request, inner = _unless_marked(marker)
    _put_marker(inner.success.add(), marker, _GIVEN_UP)
    return request


def result(
    txn: txn_pb2.TxnCommand, reply: etcd.TxnResponse, barred: Container[bool]
) -> txn_pb2.TxnResult | None:
    """Return the result of a transaction; None: it did not run, and its marker says why."""
    if reply.succeeded:
        return None
    [found] = reply.responses
    if _needs(txn):
        if not found.response_txn.succeeded:
            return None
        [found] = found.response_txn.responses
    ran = found.response_txn
    if ran.succeeded in barred:
        return None
    branch = txn.success if ran.succeeded else txn.failure
    answers = ran.responses[len(ran.responses) - len(branch) :]  # without the marker's answer
    return txn_pb2.TxnResult(succeeded=ran.succeeded, responses=map(response, answers))


def read_marker(marker: Marker, found: etcd.RangeResponse) -> Done | None:
    """Return the contents of a write's marker. None: the write was not done, was given up, or is so old that
    another one reuses its marker.
    """
    if not found.kvs:
        return None
    [row] = found.kvs
    serial, ran = _VALUE.unpack(row.value)
    if serial != marker.serial or ran == _GIVEN_UP:
        return None
    return Done(row.mod_revision, ran == _THEN, ran == _REFUSED, ran == _BARRED)


def _needs(txn: txn_pb2.TxnCommand) -> list[bytes]:
    return sorted({operation.put.needs for operation in (*txn.success, *txn.failure)} - {b""})


def _unless_marked(marker: Marker) -> tuple[etcd.TxnRequest, etcd.TxnRequest]:
    """Return a request that does nothing if the marker exists, and its other branch, to be filled in."""
    request = etcd.TxnRequest()
    # A compare of a missing key's value never holds.
    seen = request.compare.add(key=marker.key, target=etcd.Compare.VALUE, result=etcd.Compare.GREATER)
    seen.value = _VALUE.pack(marker.serial - 1, 0xFF)
    inner = request.failure.add().request_txn
    inner.SetInParent()
    return request, inner


def _put_marker(target: etcd.RequestOp, marker: Marker, ran: int) -> None:
    target.request_put.key = marker.key
    target.request_put.value = _VALUE.pack(marker.serial, ran)
    target.request_put.lease = marker.lease_id


def _is_write(operation: txn_pb2.RequestOp) -> bool:
    return not operation.HasField("range")


# ---- the results of a branch that ran before


def reads_to_rebuild(branch: Sequence[txn_pb2.RequestOp], revision: int) -> list[etcd.RangeRequest] | None:
    """Return the reads that reconstruct the results of a branch that ran at a revision.

    None: an operation saw only some writes of its own transaction, and no revision shows that state.
    """
    reads = []
    for position, operation in enumerate(branch):
        if not _has_result(operation):
            continue
        is_after_write = any(_overlap(operation, other) for other in branch[:position] if _is_write(other))
        if _is_write(operation):
            if is_after_write:
                return None
            write = operation.put if operation.WhichOneof("op") == "put" else operation.delete
            before = etcd.RangeRequest(key=write.key, revision=revision - 1, count_only=not write.prev_kv)
            if isinstance(write, txn_pb2.DeleteCommand):
                before.range_end = end_of(write.range_end)
            reads.append(before)
            continue
        is_before_write = any(
            _overlap(operation, other) for other in branch[position + 1 :] if _is_write(other)
        )
        if is_after_write and is_before_write:
            return None
        query = range_request(operation.range)
        query.revision = query.revision or (revision - 1 if is_before_write else revision)
        reads.append(query)
    return reads


def rebuilt_results(
    branch: Sequence[txn_pb2.RequestOp], found: Iterator[etcd.RangeResponse]
) -> Iterator[txn_pb2.ResponseOp]:
    """Yield the results of a branch's operations, from the answers to `reads_to_rebuild`."""
    for operation in branch:
        result_op = txn_pb2.ResponseOp()
        if not _has_result(operation):
            result_op.put.SetInParent()
            yield result_op
            continue
        seen = next(found)
        kind = operation.WhichOneof("op")
        if kind == "put":
            result_op.put.SetInParent()
            for kv in seen.kvs:
                result_op.put.prev_kv.CopyFrom(pair(kv))
        elif kind == "delete":
            result_op.delete.deleted = seen.count
            result_op.delete.prev_kvs.extend(map(pair, seen.kvs))
        else:
            result_op = response(etcd.ResponseOp(response_range=seen))
        yield result_op


def _has_result(operation: txn_pb2.RequestOp) -> bool:
    """Return whether an operation has a result other than being done."""
    return operation.WhichOneof("op") != "put" or operation.put.prev_kv


def _overlap(one: txn_pb2.RequestOp, other: txn_pb2.RequestOp) -> bool:
    start, end = _interval(one)
    other_start, other_end = _interval(other)
    return start < other_end and other_start < end


def _interval(operation: txn_pb2.RequestOp) -> tuple[bytes, bytes]:
    kind = operation.WhichOneof("op")
    if kind not in ("range", "delete"):
        return operation.put.key, operation.put.key + b"\x00"
    keys = operation.range if kind == "range" else operation.delete
    return keys.key, end_of(keys.range_end) if keys.range_end else keys.key + b"\x00"
