"""Converts between wire messages and the types of the machine and the node. It makes no decisions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec

from raftstate.pb.v1 import common_pb2, kv_pb2, lease_pb2, pipeline_pb2, txn_pb2, watch_pb2
from raftstate.server.machine.types import (
    Answer,
    DeleteDone,
    KeyValue,
    OperationDone,
    PutDone,
    RangeDone,
    SessionId,
    TxnDone,
)
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.reader import LocalReader
from raftstate.server.node.service import STALENESS_MS_DEFAULT, WatchEnd, WatchEvent, WatchNews
from raftstate.server.rpc.refusals import refusal_of_error, refusal_of_fault
from raftstate.server.rpc.validation import check_consistency

_ReadRequest = (
    kv_pb2.GetRequest
    | kv_pb2.RangeRequest
    | kv_pb2.RevisionAtRequest
    | lease_pb2.LeaseTimeToLiveRequest
    | lease_pb2.LeaseListRequest
)


class Pairs(Protocol):
    """A repeated field of pairs."""

    def add(self) -> common_pb2.KeyValue:
        """Append an empty pair, and return it."""


class SharedHeader(msgspec.Struct):
    """The header for all calls of a group. It is built at its first use, because etcd's API needs less."""

    applied_index: int
    revision: int
    build: Callable[[], common_pb2.ResponseHeader]
    built: common_pb2.ResponseHeader | None = None

    def message(self) -> common_pb2.ResponseHeader:
        """Return the header of our contract."""
        if self.built is None:
            self.built = self.build()
        return self.built


def header(
    service: LocalService, *, revision: int, applied_index: int, staleness_bound_us: int | None = None
) -> common_pb2.ResponseHeader:
    """Return a reply's header. If `staleness_bound_us` is None, the field is absent."""
    return common_pb2.ResponseHeader(
        cluster_id=service.cluster_id,
        node_id=service.node_id,
        revision=revision,
        applied_index=applied_index,
        term=service.term,
        staleness_bound_us=staleness_bound_us,
        birth=service.birth,
        members_checksum=service.members_checksum,
    )


def present_header(service: LocalService) -> common_pb2.ResponseHeader:
    """Return the header of a reply about the node's present state."""
    return header(service, revision=service.revision, applied_index=service.applied_index)


def write_header(service: LocalService, *, index: int, revision: int) -> common_pb2.ResponseHeader:
    """Return the header of a write's reply.

    `index`: the write's log entry. If this node forwarded the write, it may not have applied the entry yet.
    """
    return header(service, revision=revision, applied_index=max(index, service.applied_index))


def open_reader(
    service: LocalService, request: _ReadRequest, timeout_s: float
) -> AbstractAsyncContextManager[LocalReader]:
    """Return a context for reads that are as fresh as a request wants. See `LocalService.reader`.

    Raises `InvalidArgumentError` if the request's consistency is unknown.
    """
    return service.reader(
        check_consistency(request.consistency),
        max_staleness_ms=request.max_staleness_ms or STALENESS_MS_DEFAULT,
        timeout_s=timeout_s,
        min_applied_index=getattr(request, "min_applied_index", 0),
    )


def read_header(
    service: LocalService, reader: LocalReader, *, of_past: bool = False
) -> common_pb2.ResponseHeader:
    """Return the header of a read's reply. Call it after reading the data.

    `of_past`: the read named a revision, so its age is not reported.
    """
    return header(
        service,
        revision=reader.revision,
        applied_index=reader.applied_index,
        staleness_bound_us=None if of_past else reader.staleness_bound_us,
    )


def session_id(session: common_pb2.SessionId) -> SessionId:
    """Convert a session id to the machine's form."""
    return SessionId(session.index, session.nonce)


def fill_kv(message: common_pb2.KeyValue, kv: KeyValue) -> None:
    """Write a pair into an empty message."""
    # Filling it in place takes a third of the time of building a message from keywords and copying it.
    message.key = kv.key
    message.value = kv.value
    message.create_revision = kv.create_revision
    message.mod_revision = kv.mod_revision
    message.version = kv.version
    if kv.lease:
        message.lease = kv.lease


def fill_kvs(messages: Pairs, kvs: Iterable[KeyValue]) -> None:
    """Append pairs to a repeated field."""
    for kv in kvs:
        fill_kv(messages.add(), kv)


def answer_message(answer: Answer) -> pipeline_pb2.Answer:
    """Convert the answer to a command to the wire's form."""
    message = pipeline_pb2.Answer(serial=answer.serial, revision=answer.revision, deleted=answer.deleted)
    if answer.fault is not None:
        message.error.CopyFrom(refusal_of_fault(answer.fault).error)
    if answer.prev_kvs:
        fill_kvs(message.prev_kvs, answer.prev_kvs)
    if answer.txn is not None:
        fill_txn(message.txn, answer.txn)
    if answer.lease is not None:
        message.lease.id = answer.lease.id
        message.lease.ttl_ms = answer.lease.ttl_ms
    return message


def pair_count(done: TxnDone) -> int:
    """Return the number of pairs in a transaction's result."""
    count = 0
    for each in done.responses:
        if isinstance(each, PutDone):
            count += each.prev_kv is not None
        else:
            count += len(each.kvs if isinstance(each, RangeDone) else each.prev_kvs)
    return count


def fill_txn(message: txn_pb2.TxnResult, done: TxnDone) -> None:
    """Write a transaction's result into an empty message."""
    message.succeeded = done.succeeded
    # Most responses are alike. Parsing many at once saves making two objects for each.
    plain: list[bytes] = []
    for each in done.responses:
        if isinstance(each, PutDone) and each.prev_kv is None:
            plain.append(_PUT_DONE)
        elif isinstance(each, DeleteDone) and each.deleted < len(_DELETE_DONE) and not each.prev_kvs:
            plain.append(_DELETE_DONE[each.deleted])
        else:
            if plain:
                message.MergeFromString(b"".join(plain))
                plain.clear()
            _fill_operation(message.responses.add(), each)
    if plain:
        message.MergeFromString(b"".join(plain))


def _fill_operation(message: txn_pb2.ResponseOp, done: OperationDone) -> None:
    if isinstance(done, PutDone):
        message.put.SetInParent()
        if done.prev_kv is not None:
            fill_kv(message.put.prev_kv, done.prev_kv)
    elif isinstance(done, DeleteDone):
        message.delete.deleted = done.deleted
        fill_kvs(message.delete.prev_kvs, done.prev_kvs)
    else:
        message.range.more = done.more
        message.range.count = done.count
        fill_kvs(message.range.kvs, done.kvs)


def _serialized(done: OperationDone) -> bytes:
    """Return the bytes that add one response to a transaction's result."""
    message = txn_pb2.TxnResult()
    _fill_operation(message.responses.add(), done)
    return message.SerializeToString()


_PUT_DONE = _serialized(PutDone())
_DELETE_DONE = _serialized(DeleteDone(0)), _serialized(DeleteDone(1))


def watch_message(service: LocalService, news: WatchNews) -> watch_pb2.WatchResponse:
    """Convert the news of a stream's watches to the wire's form."""
    applied_index = news.applied_index
    if news.revision == service.revision:
        # Watches don't hear of entries without a revision. A client leaves a node whose index stands still.
        applied_index = max(applied_index, service.applied_index)
    message = watch_pb2.WatchResponse(
        header=header(service, revision=news.revision, applied_index=applied_index),
        progress=news.progress,
        canceled=[_canceled_message(end) for end in news.ended],
    )
    for watch_id, start_revision in news.created:
        message.created.add(watch_id=watch_id, start_revision=start_revision)
    for watch_ids, events in news.events:
        group = message.events.add(watch_ids=watch_ids)
        for event in events:
            _fill_event(group.events.add(), event)
    return message


def canceled_message(service: LocalService, watch_id: int, error: Exception) -> watch_pb2.WatchResponse:
    """Return the message that refuses a watch."""
    canceled = _canceled_message(WatchEnd(watch_id, error))
    return watch_pb2.WatchResponse(header=present_header(service), canceled=[canceled])


def _canceled_message(end: WatchEnd) -> watch_pb2.WatchCanceled:
    error = None if end.error is None else refusal_of_error(end.error, write=False).error
    return watch_pb2.WatchCanceled(
        watch_id=end.watch_id, error=error, compacted_revision=end.compacted_revision
    )


def _fill_event(message: watch_pb2.Event, event: WatchEvent) -> None:
    # Not cached for other streams with the same event, because copying a message takes nearly as long as
    # filling one.
    if event.is_delete:
        message.kind = watch_pb2.Event.KIND_DELETE
    fill_kv(message.kv, event.kv)
    if event.prev_kv is not None:
        fill_kv(message.prev_kv, event.prev_kv)
