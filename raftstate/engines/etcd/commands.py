"""Translates each pipeline command to etcd calls."""

from __future__ import annotations

import hashlib

from raftstate.client.connection.errors import RpcFailure, StatusCode, not_applied
from raftstate.engines.etcd import markers
from raftstate.engines.etcd.calls import GRANT, RANGE, REVOKE, TIME_TO_LIVE, TXN
from raftstate.engines.etcd.members import Members
from raftstate.engines.etcd.messages import FULL, KEYS_END, NUMBER_MAX, end_of, number
from raftstate.engines.etcd.sessions import Session
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, pipeline_pb2, txn_pb2
from raftstate.protocol import wrapped_keys

LEASE_S_MIN = 2
"""An etcd's shortest lease is one and a half election timeouts."""

_Answered = tuple[pipeline_pb2.Answer, etcd.Header | None]


async def answer_of(
    command: pipeline_pb2.Command, members: Members, address: str, session: Session, timeout_s: float
) -> _Answered:
    """Run a command, unless it was done before. Return its answer and the header of etcd's reply.

    Raises `RpcFailure`. It contains an error if that says more than the status.
    """
    kind = command.WhichOneof("op")
    if kind == "lease_grant":
        return await _grant(command, members, address, session, timeout_s)
    if kind == "lease_renew":
        lease_id = number(command.lease_renew.id)
        renewed = await members.renew(address, lease_id, timeout_s)
        if renewed.TTL <= 0:
            raise no_lease(address, lease_id)
        return _lease_answer(lease_id, renewed.TTL), renewed.header
    if kind == "lease_revoke":
        return await _revoke(command, members, address, session, timeout_s)
    if kind == "compact":
        text = (
            "raftstate compacts no etcd: that is up to its --auto-compaction-retention, or `etcdctl compact`"
        )
        raise _failure(address, common_pb2.ERROR_CODE_UNIMPLEMENTED, text)
    if kind == "raise_revision":
        raise _failure(address, common_pb2.ERROR_CODE_UNIMPLEMENTED, "a running etcd can't skip revisions")
    if command.erase.keep_other_history:
        text = (
            "an etcd can't erase the history of one key: its old values stay until the whole etcd is"
            " compacted and defragmented, and in its logs and snapshots; nothing was deleted"
        )
        raise _failure(address, common_pb2.ERROR_CODE_UNIMPLEMENTED, text)
    return await _transact(command, members, address, session, timeout_s)


def no_lease(address: str, lease_id: int) -> RpcFailure:
    """Return the failure for a lease that does not exist."""
    text = f"there is no lease {lease_id}: it was never granted, was revoked, or has expired"
    return _failure(address, common_pb2.ERROR_CODE_LEASE_NOT_FOUND, text)


def _failure(address: str, code: common_pb2.ErrorCode, text: str, field: str = "") -> RpcFailure:
    return RpcFailure(address, StatusCode.UNKNOWN, text, not_applied(code, text, field))


# ---- keys and values


async def _transact(
    command: pipeline_pb2.Command, members: Members, address: str, session: Session, timeout_s: float
) -> _Answered:
    txn = _as_txn(command)
    marker = session.marker(command.serial)
    for operation in (*txn.success, *txn.failure):
        if operation.put.key >= KEYS_END:
            text = f"keys from {KEYS_END!r} on are raftstate's own in an etcd, got {operation.put.key!r}"
            raise _failure(address, common_pb2.ERROR_CODE_INVALID, text)
    result, revision, header = await _run_once(txn, marker, members, address, timeout_s)
    answer = pipeline_pb2.Answer(revision=revision)
    if command.HasField("txn"):
        answer.txn.CopyFrom(result)
    elif command.HasField("put"):
        if result.responses[0].put.HasField("prev_kv"):
            answer.prev_kvs.append(result.responses[0].put.prev_kv)
    else:
        answer.deleted = result.responses[0].delete.deleted
        answer.prev_kvs.extend(result.responses[0].delete.prev_kvs)
    if command.HasField("erase"):
        answer.revision = 0  # this forgets no history; the etcd's own compaction does that
    return answer, header


async def _run_once(
    txn: txn_pb2.TxnCommand, marker: markers.Marker, members: Members, address: str, timeout_s: float
) -> tuple[txn_pb2.TxnResult, int, etcd.Header]:
    """Run a transaction, unless it was done before. Return its result, its revision, and etcd's header."""
    barred = await _barred_branches(txn, members, address, timeout_s)
    try:
        reply = await members.unary(address, TXN, markers.once_request(txn, marker, barred), timeout_s)
        result = markers.result(txn, reply, barred)
        if result is not None:
            if markers.sets_marker(txn):
                members.history.note(reply.header, marker.key, reply.header.revision)
            return result, reply.header.revision, reply.header
        refusal = _failure(address, common_pb2.ERROR_CODE_STALE, "the write was given up")
    except RpcFailure as failure:
        if FULL not in failure.text:
            raise
        refusal = failure  # the write that fills the etcd also gets this error, although it is stored
    try:
        found = await members.unary(address, RANGE, etcd.RangeRequest(key=marker.key), timeout_s)
    except RpcFailure as failure:  # the write may be done, so this must not look like its refusal
        raise RpcFailure(address, StatusCode.UNAVAILABLE, failure.text, None) from failure
    done = markers.read_marker(marker, found)
    if done is None:
        raise refusal
    if done.was_barred:
        code = common_pb2.ERROR_CODE_FAILED_PRECONDITION
        raise _failure(address, code, wrapped_keys.RANGE_REFUSAL, "range_end")
    if done.lacked_key:
        text = "a put needs a key that does not exist; nothing was written"
        raise _failure(address, common_pb2.ERROR_CODE_NEEDED_KEY_MISSING, text, "needs")
    return await _rebuild_result(txn, done, members, address, timeout_s), done.revision, found.header


async def _barred_branches(
    txn: txn_pb2.TxnCommand, members: Members, address: str, timeout_s: float
) -> set[bool]:
    """Return the branches that would delete a range with encryption keys, by their value of `succeeded`.

    A compare within the transaction would need another level of nesting, and so leave less room for the
    user's operations.
    """
    barred = set()
    for succeeded, branch in ((True, txn.success), (False, txn.failure)):
        for delete in (each.delete for each in branch if each.delete.range_end):
            start = max(delete.key, wrapped_keys.PREFIX)
            end = min(end_of(delete.range_end), wrapped_keys.END)
            if start < end:
                request = etcd.RangeRequest(key=start, range_end=end, limit=1, keys_only=True)
                if (await members.unary(address, RANGE, request, timeout_s)).kvs:
                    barred.add(succeeded)
    return barred


def _as_txn(command: pipeline_pb2.Command) -> txn_pb2.TxnCommand:
    if command.HasField("txn"):
        return command.txn
    if command.HasField("put"):
        return txn_pb2.TxnCommand(success=[txn_pb2.RequestOp(put=command.put)])
    delete = command.delete if command.HasField("delete") else txn_pb2.DeleteCommand(key=command.erase.key)
    return txn_pb2.TxnCommand(success=[txn_pb2.RequestOp(delete=delete)])


async def _rebuild_result(
    txn: txn_pb2.TxnCommand, done: markers.Done, members: Members, address: str, timeout_s: float
) -> txn_pb2.TxnResult:
    """Return the result of a transaction that was already done, but whose answer was lost."""
    branch = txn.success if done.succeeded else txn.failure
    asked = markers.reads_to_rebuild(branch, done.revision)
    lost = f"the write was done, at revision {done.revision}, but the results of its reads are lost"
    if asked is None:
        raise _failure(address, common_pb2.ERROR_CODE_STALE, lost)
    found: list[etcd.RangeResponse] = []
    if asked:
        request = etcd.TxnRequest(success=[etcd.RequestOp(request_range=each) for each in asked])
        try:
            reply = await members.unary(address, TXN, request, timeout_s)
        except RpcFailure as failure:
            if failure.status is not StatusCode.OUT_OF_RANGE:
                raise
            raise _failure(address, common_pb2.ERROR_CODE_STALE, f"{lost}: {failure.text}") from failure
        found = [each.response_range for each in reply.responses]
    return txn_pb2.TxnResult(succeeded=done.succeeded, responses=markers.rebuilt_results(branch, iter(found)))


# ---- leases


async def _grant(
    command: pipeline_pb2.Command, members: Members, address: str, session: Session, timeout_s: float
) -> _Answered:
    """Grant a lease. If the client chose the id, it is the same each time the command is sent."""
    grant = command.lease_grant
    chosen = hashlib.blake2b(b"%d/%d" % (session.lease_id, command.serial), digest_size=8).digest()
    lease_id = grant.id or max(1, int.from_bytes(chosen) & NUMBER_MAX)
    if lease_id > NUMBER_MAX:
        text = f"an etcd's leases have ids up to {NUMBER_MAX}, got {lease_id}"
        raise _failure(address, common_pb2.ERROR_CODE_INVALID, text)
    ttl_s = max(LEASE_S_MIN, -(-grant.ttl_ms // 1_000))
    try:
        granted = await members.unary(address, GRANT, etcd.GrantRequest(ID=lease_id, TTL=ttl_s), timeout_s)
    except RpcFailure as failure:
        if grant.id or failure.status is not StatusCode.FAILED_PRECONDITION:
            raise
        return _lease_answer(lease_id, ttl_s), None  # it exists, because the command was sent before
    return _lease_answer(lease_id, granted.TTL), granted.header


def _lease_answer(lease_id: int, ttl_s: int) -> pipeline_pb2.Answer:
    return pipeline_pb2.Answer(lease=pipeline_pb2.LeaseResult(id=lease_id, ttl_ms=ttl_s * 1_000))


async def _revoke(
    command: pipeline_pb2.Command, members: Members, address: str, session: Session, timeout_s: float
) -> _Answered:
    """End a lease. etcd does not report the number of deleted keys, so they are counted just before."""
    lease_id = number(command.lease_revoke.id)
    counts = session.revoked_keys
    if command.serial not in counts:
        asked = etcd.LeaseRequest(ID=lease_id, keys=True)
        lease = await members.unary(address, TIME_TO_LIVE, asked, timeout_s)
        if lease.TTL < 0:
            raise no_lease(address, lease_id)
        counts[command.serial] = len(lease.keys)
    answer = pipeline_pb2.Answer(deleted=counts[command.serial])
    try:
        revoked = await members.unary(address, REVOKE, etcd.LeaseRequest(ID=lease_id), timeout_s)
    except RpcFailure as failure:
        if failure.status is not StatusCode.NOT_FOUND:
            raise
        return answer, None  # it existed when this command was first sent
    return answer, revoked.header
