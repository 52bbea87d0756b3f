"""The client's transport to a SQLite file."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from os.path import dirname
from typing import Any, cast

from typing_extensions import override

from raftstate.client.connection import methods
from raftstate.client.connection.engine import SQLITE
from raftstate.client.connection.many_reads import READ_MANY, ReadingMany, ReadMany, Replies
from raftstate.client.connection.transport import Method, Request, Response, Stream, Transport
from raftstate.client.runtime.in_place import ReadsInPlace
from raftstate.engines.sql.changes import POSITION_BITS, signed, unsigned
from raftstate.engines.sql.refusals import too_early_error
from raftstate.engines.sqlite.commands import clock_ms
from raftstate.engines.sqlite.database import Database, File
from raftstate.engines.sqlite.snapshot import RefusedError, Row, Snapshot
from raftstate.engines.sqlite.watches import WatchStream
from raftstate.engines.sqlite.writer import Job
from raftstate.engines.sqlite.writes import WriteStream
from raftstate.errors import ClosedError, UnimplementedError
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2, lease_pb2, session_pb2
from raftstate.protocol.limits import PAGE_PAIRS_MAX
from raftstate.server.machine.limits import LEASE_KEYS_MAX, SESSION_TTL_MS_DEFAULT

_NAME = "sqlite"
"""The name of the one member that the status shows."""
_PAGE_BYTES_MAX = 3 << 20
_WITHOUT_LEASES = methods.STATUS.name, methods.REGISTER.name, methods.CLOSE.name
"""A client calls these while its writes are slow, so they must not wait for a write."""


class SqliteStore(File, ReadsInPlace):
    """Makes the transports of one client."""

    def __call__(self) -> SqliteTransport:
        """Return a transport for the running event loop."""
        return SqliteTransport(Database(self))

    @override
    async def read_in_place(self, method: Method[Request, Response], request: Request) -> Response:
        response: Response = self.read_here(partial(_KEY_READS[method.name], request))
        return response


class SqliteTransport(Transport, ReadingMany):
    """Answers a client's requests from a SQLite file."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._sessions: dict[int, dict[int, Job]] = {}
        self._member = cluster_pb2.Member(id=1, name=_NAME, client_address=SQLITE.scheme + database.file.path)
        self._handlers: dict[str, Callable[[Any, Snapshot], Any]] = {
            methods.STATUS.name: self._status,
            **_KEY_READS,
            methods.REVISION_AT.name: _revision_at,
            methods.TIME_TO_LIVE.name: _time_to_live,
            methods.LEASES.name: _leases,
            methods.REGISTER.name: _register,
            methods.MEMBER_LIST.name: self._members,
            methods.CLOSE.name: lambda _, state: session_pb2.CloseResponse(header=state.header()),
        }

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        """Final errors are `RaftstateError`s."""
        handler = self._handlers.get(method.name)
        if handler is None:
            raise UnimplementedError(f"this store is {SQLITE.name}, which does not support {method.name}")
        work: Callable[[Snapshot], Response] = partial(handler, request)
        return await self._database.read(work, timeout_s, ends_leases=method.name not in _WITHOUT_LEASES)

    @override
    async def read_many(self, address: str, request: ReadMany, timeout_s: float, silent_s: float) -> Replies:
        return await self.unary(address, READ_MANY, request, timeout_s)

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        if self._database.is_closed:
            raise ClosedError("the client was closed")
        if method.name == methods.WATCH.name:
            return cast(Stream[Request, Response], WatchStream(self._database))
        return cast(Stream[Request, Response], WriteStream(self._database, self._sessions))

    @override
    async def close(self) -> None:
        await self._database.close()

    def _members(self, request: object, state: Snapshot) -> cluster_pb2.MemberListResponse:
        return cluster_pb2.MemberListResponse(header=state.header(), members=[self._member], leader_id=1)

    def _status(self, request: cluster_pb2.StatusRequest, state: Snapshot) -> cluster_pb2.StatusResponse:
        path = self._database.file.path
        if state.erased > state.cleaned and self._database.file.may_make_store:
            self._database.begin_cleanup()  # the process that has erased may be gone
        page_bytes = state.one("pragma page_size")
        return cluster_pb2.StatusResponse(
            header=state.header(),
            name=_NAME,
            version=f"SQLite {sqlite3.sqlite_version}",
            role=cluster_pb2.ROLE_LEADER,
            leader_id=1,
            members=[self._member],
            commit_index=state.revision,
            last_log_index=state.revision,
            durable_applied_index=state.revision,
            compacted_revision=state.compacted,
            last_erase_index=state.erased,
            erased_index=state.cleaned,
            keys=state.key_count,
            leases=state.one("select count(*) from leases"),
            state_bytes=state.one("pragma page_count") * page_bytes,
            state_free_bytes=state.one("pragma freelist_count") * page_bytes,
            disk_free_bytes=shutil.disk_usage(dirname(path)).free,
            wall_clock_ms=time.time_ns() // 1_000_000,
        )


def _page(rows_max: int) -> Callable[[Row], bool]:
    """Return a function that admits rows until a response is full. The first row always fits."""
    count = 0
    size_bytes = 0

    def admit(row: Row) -> bool:
        nonlocal count, size_bytes
        count = count + 1
        size_bytes = size_bytes + row.size_bytes
        return count == 1 or (count <= rows_max and size_bytes <= _PAGE_BYTES_MAX)

    return admit


def _get(request: kv_pb2.GetRequest, state: Snapshot) -> kv_pb2.GetResponse:
    response = kv_pb2.GetResponse(header=state.header())
    if request.revision:
        with state.between(request.key, b"", True, request.revision) as rows:
            row = next(rows, None)
    else:
        row = state.find(request.key, with_value=True)
    if row is not None:
        row.fill(response.kv)
    return response


def _read_many(request: ReadMany, state: Snapshot) -> Replies:
    replies = {}
    size_bytes = 0
    for position, read in enumerate(request.reads):
        reply = _get(read, state) if isinstance(read, kv_pb2.GetRequest) else _range(read, state)
        replies[position] = reply
        size_bytes += reply.ByteSize()
        if size_bytes >= _PAGE_BYTES_MAX:
            break
    return Replies(replies)


def _range(request: kv_pb2.RangeRequest, state: Snapshot) -> kv_pb2.RangeResponse:
    response = kv_pb2.RangeResponse(header=state.header())
    state.select(request, response, _page(PAGE_PAIRS_MAX))
    return response


_KEY_READS: dict[str, Callable[[Any, Snapshot], Any]] = {
    methods.GET.name: _get,
    READ_MANY.name: _read_many,
    methods.RANGE.name: _range,
}


def _revision_at(request: kv_pb2.RevisionAtRequest, state: Snapshot) -> kv_pb2.RevisionAtResponse:
    def point(revision: int) -> kv_pb2.RevisionTime:
        with state.logged("id >= ? limit 1", revision << POSITION_BITS) as rows:
            time_ms = sum(row.time_ms for row in rows)  # unlike `made_by_ms`, this verifies the row
        return kv_pb2.RevisionTime(revision=revision, time_ms=min(time_ms, state.made_by_ms(revision)))

    oldest = point(state.compacted or 1)
    found = state.revision_at(request.time_ms, oldest.revision, state.revision)
    if found < oldest.revision:
        raise too_early_error(oldest.revision, oldest.time_ms)
    later = point(found + 1) if found < state.revision else None
    return kv_pb2.RevisionAtResponse(
        header=state.header(), found=point(found), next=later, oldest=oldest, newest=point(state.revision)
    )


def _select_leases(state: Snapshot, where: str, *values: int) -> list[dict[str, Any]]:
    return [
        {
            "id": unsigned(id),
            "ttl_ms": ttl_ms,
            "remaining_ms": min(ttl_ms, max(0, due_ms - clock_ms())),
            "key_count": state.count_attached(id),
        }
        for id, ttl_ms, due_ms in state.leases(where, *values)
    ]


def _time_to_live(
    request: lease_pb2.LeaseTimeToLiveRequest, state: Snapshot
) -> lease_pb2.LeaseTimeToLiveResponse:
    found = _select_leases(state, "id = ?", signed(request.id))
    if not found:
        raise RefusedError("no lease", request.id)
    response = lease_pb2.LeaseTimeToLiveResponse(header=state.header(), **found[0])
    if request.keys:
        with state.attached(signed(request.id)) as rows:
            response.keys.extend(row.key for row in takewhile(_page(LEASE_KEYS_MAX), rows))
    return response


def _leases(request: lease_pb2.LeaseListRequest, state: Snapshot) -> lease_pb2.LeaseListResponse:
    limit = min(request.limit or PAGE_PAIRS_MAX, PAGE_PAIRS_MAX)
    above = signed(request.above)
    in_unsigned_order = "(id < 0, id) > (?, ?) order by id < 0, id limit ?"
    found = _select_leases(state, in_unsigned_order, above < 0, above, limit + 1)
    return lease_pb2.LeaseListResponse(header=state.header(), leases=found[:limit], more=len(found) > limit)


def _register(request: session_pb2.RegisterRequest, state: Snapshot) -> session_pb2.RegisterResponse:
    session = common_pb2.SessionId(index=1, nonce=request.nonce)
    return session_pb2.RegisterResponse(header=state.header(), session=session, ttl_ms=SESSION_TTL_MS_DEFAULT)
