"""The table of the rights that each method requires.

A row has a function that returns the rights needed for a request. On a stream, it is called for each command,
read or watch. Every method needs a row; a test compares the table with the contract.

Deleting also requires the right to read, because the answer says how many keys there were.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from raftstate.pb.v1 import kv_pb2, pipeline_pb2, txn_pb2, watch_pb2
from raftstate.protocol import wrapped_keys
from raftstate.server.machine.types import covers
from raftstate.server.machine.users import READ, WRITE, Need

Needs = Callable[[Any], Iterable[Need]]


def keys_need(action: str, key: bytes, range_end: bytes = b"") -> Need:
    """Return the need to read or write the keys of a request."""
    return Need(action, *covers(key, range_end))


def _put(put: txn_pb2.PutCommand | kv_pb2.PutRequest) -> Iterator[Need]:
    yield keys_need(WRITE, put.key)
    if put.prev_kv:
        yield keys_need(READ, put.key)
    if put.needs:
        yield keys_need(READ, put.needs)


def _delete(delete: txn_pb2.DeleteCommand | kv_pb2.DeleteRequest) -> Iterator[Need]:
    if not delete.range_end and delete.key.startswith(wrapped_keys.PREFIX):
        yield Need("erase")  # the machine erases such a key
    yield keys_need(WRITE, delete.key, delete.range_end)
    yield keys_need(READ, delete.key, delete.range_end)


def _read(
    read: kv_pb2.RangeRequest | txn_pb2.RangeOp | txn_pb2.Compare | watch_pb2.WatchCreate,
) -> list[Need]:
    return [keys_need(READ, read.key, read.range_end)]


def _get(get: kv_pb2.GetRequest) -> list[Need]:
    return [keys_need(READ, get.key)]


def _txn(txn: txn_pb2.TxnCommand) -> Iterator[Need]:
    for compare in txn.compares:
        yield from _read(compare)
    for operation in (*txn.success, *txn.failure):
        kind = operation.WhichOneof("op")
        if kind is not None:  # otherwise it is refused as invalid
            yield from _OPERATIONS[kind](getattr(operation, kind))


def _erase(erase: pipeline_pb2.EraseCommand | kv_pb2.EraseRequest) -> Iterator[Need]:
    yield Need("erase")
    yield from _delete(txn_pb2.DeleteCommand(key=erase.key))


def _nothing(_request: object) -> Iterable[Need]:
    """Any user may do this. For leases, the machine checks that the lease belongs to the user."""
    return ()


def _operation(action: str) -> Needs:
    need = (Need(action),)
    return lambda _request: need


_OPERATIONS: Mapping[str, Needs] = {"range": _read, "put": _put, "delete": _delete}
"""For a transaction's operations, by the name of their field in `RequestOp.op`."""
COMMANDS: Mapping[str, Needs] = {
    "put": _put,
    "delete": _delete,
    "txn": _txn,
    "compact": _operation("compact"),
    "raise_revision": _operation("compact"),
    "erase": _erase,
    "lease_grant": _nothing,
    "lease_revoke": _nothing,
    "lease_renew": _nothing,
}
"""For commands, by the name of their field in `Command.op`."""


def _command(command: pipeline_pb2.Command) -> Iterable[Need]:
    kind = command.WhichOneof("op")
    return COMMANDS[kind](getattr(command, kind)) if kind is not None else ()


def _read_command(read: kv_pb2.ReadCommand) -> Iterable[Need]:
    kind = read.WhichOneof("op")
    return () if kind is None else _get(read.get) if kind == "get" else _read(read.range)


METHODS: Mapping[str, Needs] = {
    "KV/Put": _put,
    "KV/Get": _get,
    "KV/Delete": _delete,
    "KV/Range": _read,
    "KV/Read": _read_command,
    "KV/Txn": lambda request: _txn(request.txn),
    "KV/Compact": _operation("compact"),
    "KV/Erase": _erase,
    "KV/RevisionAt": _nothing,
    "Pipeline/Write": _command,
    "Session/Register": _nothing,
    "Session/Cancel": _nothing,
    "Session/Close": _nothing,
    "Lease/Grant": _nothing,
    "Lease/Revoke": _nothing,
    "Lease/Renew": _nothing,
    "Lease/TimeToLive": _nothing,
    "Lease/List": _nothing,
    "Watch/Watch": _read,
    "Cluster/Status": _nothing,
    "Cluster/TransferLeader": _operation("transfer-leader"),
    "Cluster/MemberList": _operation("status"),
    "Cluster/MemberAdd": _operation("members"),
    "Cluster/MemberPromote": _operation("members"),
    "Cluster/MemberRemove": _operation("members"),
    "Cluster/MemberReplace": _operation("members"),
    "Cluster/Defragment": _operation("defragment"),
    "Users/List": _operation("users"),
    "Users/Change": _operation("users"),
    # Not "users": with that right, a backup service could give itself all others.
    "Users/Export": _operation("backup"),
}
