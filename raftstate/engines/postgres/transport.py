"""The client's transport to PostgreSQL. It has a connection each for writes, reads and watches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

import grpc
from typing_extensions import override

from raftstate.client.api.base import MayLoseCommits
from raftstate.client.connection import methods
from raftstate.client.connection.errors import RpcFailure, as_error
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.client.connection.transport import Method, Request, Response, Stream, Transport
from raftstate.client.runtime.borrowing import Blocking, Loan
from raftstate.client.together import Joinable
from raftstate.engines.postgres.connection import Connection
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.joining import Joined
from raftstate.engines.postgres.messages import Json, Reply, get_json, range_json
from raftstate.engines.postgres.reads import Reader
from raftstate.engines.postgres.stalls import WritingConnection
from raftstate.engines.postgres.watches import WatchStream
from raftstate.engines.postgres.writes import Confirmer, LeaseStatus, WriteReply, WriteStream
from raftstate.engines.sql.changes import signed, unsigned
from raftstate.engines.sql.refusals import refusal, too_early_error
from raftstate.errors import ClosedError, UnimplementedError, WrongClusterError
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2, lease_pb2, session_pb2
from raftstate.protocol.limits import PAGE_PAIRS_MAX
from raftstate.server.machine.limits import SESSION_TTL_MS_DEFAULT

_NAME = "postgres"
"""The name of the one member that the status shows."""
_SILENT_S_MIN = 1.0
"""A caller with a shorter timeout is no reason to take a connection for dead."""


class _Status(Reply):
    figures: Json


class _Times(Reply):
    points: Json


class PostgresStore(MayLoseCommits, Joinable):
    """Makes the transports of one client, and implements `together.Joinable` and `base.MayLoseCommits`.

    Raises `ConfigError` if psycopg is not installed.
    """

    def __init__(self, url: PostgresUrl) -> None:
        self.database = Database(url)

    def __call__(self) -> PostgresTransport:
        """Return a transport for the running event loop."""
        return PostgresTransport(self.database)

    @override
    def has_lost_commits(self) -> bool:
        return self.database.is_lost

    @override
    def on_reconnect(self, reset: Callable[[WrongClusterError], None]) -> None:
        if self.database.url.reconnects:
            self.database.on_reconnect = reset

    @override
    def join(self, connection: object, loan: Loan, blocking: Blocking | None) -> Joined:
        return Joined(self.database, connection, loan, blocking)


class PostgresTransport(Transport):
    """Answers a client's requests by calling the store's routines in PostgreSQL."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._writing = WritingConnection(database)
        self._reading = Connection(database)
        self._confirmer = Confirmer(self._writing)
        self._reader = Reader(self._reading, self._confirmer)
        self._watching: set[WatchStream] = set()
        self._ended: WatchStream | None = None
        """The last stream of watches that has ended. It may still be connecting."""
        self._is_closed = False
        self._handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {
            methods.STATUS.name: self._status,
            methods.GET.name: self._get,
            methods.RANGE.name: self._range,
            methods.REVISION_AT.name: self._revision_at,
            methods.TIME_TO_LIVE.name: self._time_to_live,
            methods.LEASES.name: self._leases,
            methods.REGISTER.name: self._register,
            methods.CLOSE.name: self._close_session,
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
            raise UnimplementedError(f"this store is a PostgreSQL, which does not support {method.name}")
        try:
            async with asyncio.timeout(timeout_s) as limit:
                return cast(Response, await handler(request))
        except TimeoutError:
            if not limit.expired():
                raise
        if method is not methods.STATUS or timeout_s > _SILENT_S_MIN:
            self._reading.drop_if_silent(max(_SILENT_S_MIN, timeout_s / 2))
        raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time", None)

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        if self._is_closed:
            raise ClosedError("the client was closed")
        stream: Any
        if method.name == methods.WATCH.name:
            stream = WatchStream(self._database, self._confirmer, self._forget)
            self._watching.add(stream)
        else:
            stream = WriteStream(self._database, self._writing)
        return cast(Stream[Request, Response], stream)

    @override
    async def close(self) -> None:
        self._is_closed = True
        streams = filter(None, (*self._watching, self._ended))
        connections = [self._writing, self._reading, *(stream.connection for stream in streams)]
        for connection in connections:
            connection.close()
        for connection in connections:
            await connection.wait_closed()
        await self._confirmer.wait_closed()
        await self._reader.wait_closed()

    def _forget(self, stream: WatchStream) -> None:
        self._watching.discard(stream)
        self._ended = stream

    async def _status(self, request: cluster_pb2.StatusRequest) -> cluster_pb2.StatusResponse:
        reply, _ = await self._reader.call("status", {}, _Status)
        revision = reply.head.revision
        return cluster_pb2.StatusResponse(
            header=reply.head.header(),
            name=_NAME,
            role=cluster_pb2.ROLE_LEADER,
            leader_id=1,
            members=[cluster_pb2.Member(id=1, name=_NAME, client_address=self._database.url.endpoint)],
            commit_index=revision,
            last_log_index=revision,
            durable_applied_index=revision,
            compacted_revision=reply.head.compacted,
            **reply.figures,
        )

    async def _get(self, request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
        head, _, kvs = await self._reader.read(get_json(request))
        return kv_pb2.GetResponse(header=head.header(), kv=kvs[0] if kvs else None)

    async def _range(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        head, result, kvs = await self._reader.read(range_json(request))
        return kv_pb2.RangeResponse(header=head.header(), kvs=kvs, more=result.more, count=result.count)

    async def _revision_at(self, request: kv_pb2.RevisionAtRequest) -> kv_pb2.RevisionAtResponse:
        reply, _ = await self._reader.call("times", {"time_ms": request.time_ms}, _Times)
        if "found" not in reply.points:
            oldest = reply.points["oldest"]
            raise too_early_error(oldest["revision"], oldest["time_ms"])
        return kv_pb2.RevisionAtResponse(header=reply.head.header(), **reply.points)

    async def _ask_for_leases(self, **query: object) -> tuple[common_pb2.ResponseHeader, list[LeaseStatus]]:
        """Leases have no history to read a confirmed state from. So a write reads them, and confirms that."""
        reply, _ = await self._writing.call("write", {"leases": query}, WriteReply)
        return reply.head.header(), reply.leases or []

    async def _time_to_live(
        self, request: lease_pb2.LeaseTimeToLiveRequest
    ) -> lease_pb2.LeaseTimeToLiveResponse:
        header, leases = await self._ask_for_leases(id=signed(request.id), with_keys=request.keys)
        if not leases:
            raise as_error(refusal("no lease", request.id))
        keys = list(map(bytes.fromhex, leases[0].hex_keys or ()))
        return lease_pb2.LeaseTimeToLiveResponse(header=header, keys=keys, **_fields(leases[0]))

    async def _leases(self, request: lease_pb2.LeaseListRequest) -> lease_pb2.LeaseListResponse:
        limit = min(request.limit or PAGE_PAIRS_MAX, PAGE_PAIRS_MAX)
        header, leases = await self._ask_for_leases(above=signed(request.above), row_limit=limit + 1)
        page = [lease_pb2.LeaseStatus(**_fields(lease)) for lease in leases[:limit]]
        return lease_pb2.LeaseListResponse(header=header, leases=page, more=len(leases) > limit)

    async def _register(self, request: session_pb2.RegisterRequest) -> session_pb2.RegisterResponse:
        reply, _ = await self._reader.call("session", {"open": signed(request.nonce)}, Reply)
        session = common_pb2.SessionId(index=1, nonce=request.nonce)
        return session_pb2.RegisterResponse(
            header=reply.head.header(), session=session, ttl_ms=SESSION_TTL_MS_DEFAULT
        )

    async def _close_session(self, request: session_pb2.CloseRequest) -> session_pb2.CloseResponse:
        reply, _ = await self._reading.call("session", {"close": signed(request.session.nonce)}, Reply)
        return session_pb2.CloseResponse(header=reply.head.header())


def _fields(lease: LeaseStatus) -> Json:
    return {
        "id": unsigned(lease.id),
        "ttl_ms": lease.ttl_ms,
        "remaining_ms": lease.remaining_ms,
        "key_count": lease.key_count,
    }
