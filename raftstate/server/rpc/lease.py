"""The Lease service. Grants, revocations and renewals are commands like puts; the time to live is a read."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from raftstate.errors import InvalidArgumentError, LeaseNotFoundError, PermissionDeniedError
from raftstate.pb.v1 import common_pb2, lease_pb2, pipeline_pb2
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.reader import LeaseStatus
from raftstate.server.machine.users import READ, WRITE, Rights
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.reader import LocalReader
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.conversion import open_reader, read_header
from raftstate.server.rpc.plain_writes import PlainWrites, reply
from raftstate.server.rpc.writing import outcome

KEYS_BYTES_MAX = 3 << 20
"""The maximum size of the keys in a TimeToLive reply, so that it fits into a client's default limit of 4
MiB.
"""
KEYS_ROOM_BYTES = 4 << 20
"""The memory to reserve for that many keys."""
_LEASE_BYTES = 128
"""The memory to reserve for each lease in a list."""
LEASES_PAGE_MAX = 10_000
"""The maximum number of leases in a List reply: a few milliseconds of the event loop, and half a MiB."""


class LeaseHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService, writes: PlainWrites) -> None:
        self._service = service
        self._writes = writes

    async def grant(
        self, request: lease_pb2.LeaseGrantRequest, timeout_s: float
    ) -> lease_pb2.LeaseGrantResponse:
        """Grant a lease."""
        command = pipeline_pb2.Command()
        command.lease_grant.id = request.id
        command.lease_grant.ttl_ms = request.ttl_ms
        head, answer = await self._writes.apply(command, timeout_s, request.context)
        lease = outcome(answer.lease)
        return reply(lease_pb2.LeaseGrantResponse, head, answer, id=lease.id, ttl_ms=lease.ttl_ms)

    async def renew(
        self, request: lease_pb2.LeaseRenewRequest, timeout_s: float
    ) -> lease_pb2.LeaseRenewResponse:
        """Restart a lease's time to live."""
        command = pipeline_pb2.Command(lease_renew=pipeline_pb2.LeaseRenewCommand(id=request.id))
        head, answer = await self._writes.apply(command, timeout_s, request.context)
        lease = outcome(answer.lease)
        return reply(lease_pb2.LeaseRenewResponse, head, answer, id=lease.id, ttl_ms=lease.ttl_ms)

    async def revoke(
        self, request: lease_pb2.LeaseRevokeRequest, timeout_s: float
    ) -> lease_pb2.LeaseRevokeResponse:
        """End a lease and delete its keys."""
        command = pipeline_pb2.Command(lease_revoke=pipeline_pb2.LeaseRevokeCommand(id=request.id))
        head, answer = await self._writes.apply(command, timeout_s, request.context)
        return reply(lease_pb2.LeaseRevokeResponse, head, answer, deleted=answer.deleted)

    async def time_to_live(
        self, request: lease_pb2.LeaseTimeToLiveRequest, timeout_s: float
    ) -> lease_pb2.LeaseTimeToLiveResponse:
        """Return the time left of a lease, and its keys if requested."""
        if request.id == 0:
            raise InvalidArgumentError("id must be that of a lease, 1 or more, got 0", field="id")
        answer = current_caller.get().answer
        read = partial(read_lease, self._service, request, KEYS_BYTES_MAX, answer.require)
        head, lease, keys = await answer.retrying(read, timeout_s)
        return lease_pb2.LeaseTimeToLiveResponse(header=head, keys=keys, **_fields(lease))

    async def list(
        self, request: lease_pb2.LeaseListRequest, timeout_s: float
    ) -> lease_pb2.LeaseListResponse:
        """Return leases in order of id."""
        return await current_caller.get().answer.retrying(partial(self._list, request), timeout_s)

    async def _list(
        self, request: lease_pb2.LeaseListRequest, timeout_s: float
    ) -> lease_pb2.LeaseListResponse:
        async with open_reader(self._service, request, timeout_s) as reader:
            limit = min(request.limit or LEASES_PAGE_MAX, LEASES_PAGE_MAX)
            current_caller.get().answer.require(list_bytes(min(limit, self._service.lease_count)))
            rights = await current_caller.get().rights()
            owner = None if rights is None or _sees_all(rights) else rights.user
            leases, more = await reader.leases(above=request.above, limit=limit, owner=owner)
            head = read_header(self._service, reader)
        return lease_pb2.LeaseListResponse(header=head, more=more, leases=map(_fields, leases))


async def read_lease(
    service: LocalService,
    request: lease_pb2.LeaseTimeToLiveRequest,
    keys_bytes_max: int,
    reserve: Callable[[int], None],
    timeout_s: float,
) -> tuple[common_pb2.ResponseHeader, LeaseStatus, list[bytes]]:
    """Return a lease, and its first keys if requested. `reserve` gets the memory that those may take."""
    async with open_reader(service, request, timeout_s) as reader:
        found = await reader.lease(request.id, keys_bytes_max=0)
        if found is not None and request.keys:
            reserve(min(found[0].key_count * KEY_BYTES_MAX, KEYS_ROOM_BYTES))
            found = await reader.lease(request.id, keys_bytes_max=keys_bytes_max)
        rights = await current_caller.get().rights()
        lease, keys = found or (None, [])
        if lease is not None and not await _may_see(rights, lease, reader):
            lease = None
        head = read_header(service, reader)
    if lease is None:
        raise LeaseNotFoundError(
            f"there is no lease {request.id}: it was never granted, was revoked, or has expired", field="id"
        )
    if rights is not None and not _may_access_all(READ, rights, keys):
        # A role has changed since these keys were attached, or another user attached them.
        raise PermissionDeniedError(
            f"user {rights.user} may not read all keys of lease {lease.id}; ask without `keys`", field="keys"
        )
    return head, lease, keys


def list_bytes(count: int) -> int:
    """Return the memory to reserve for a list of this many leases."""
    return count * _LEASE_BYTES


def _fields(lease: LeaseStatus) -> dict[str, Any]:
    return {name: getattr(lease, name) for name in ("id", "ttl_ms", "remaining_ms", "key_count")}


def _sees_all(rights: Rights) -> bool:
    """Return whether a user may read every key. A copy of the keys needs the ends of their leases."""
    return rights.keys[READ].prefixes == (b"",)


async def _may_see(rights: Rights | None, lease: LeaseStatus, reader: LocalReader) -> bool:
    """Return whether a caller may know of a lease.

    A lease that was granted before the cluster had users has no owner. It is shown to users who may read all
    its keys, and to users who may write all of them, because a renewal would make it theirs.
    """
    if rights is None or _sees_all(rights) or lease.owner == rights.user:
        return True
    found = None if lease.owner else await reader.lease(lease.id, keys_bytes_max=KEYS_BYTES_MAX)
    if found is None:
        return False  # it belongs to another user, or has ended
    _, keys = found
    is_complete = len(keys) >= lease.key_count  # otherwise it has too many keys to check
    return is_complete and (_may_access_all(READ, rights, keys) or _may_access_all(WRITE, rights, keys))


def _may_access_all(action: str, rights: Rights, keys: Iterable[bytes]) -> bool:
    """Return whether a user may read or write all these keys. `action`: READ or WRITE."""
    prefixes = rights.keys[action].prefixes
    return all(key.startswith(prefixes) for key in keys)
