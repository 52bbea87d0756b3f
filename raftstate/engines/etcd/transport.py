"""The client's transport to an etcd. It answers reads and status requests, and forwards other methods."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

from typing_extensions import override

from raftstate._util.tls import Certificates
from raftstate.client.api.base import MayLoseCommits
from raftstate.client.connection import methods
from raftstate.client.connection.errors import RpcFailure, StatusCode, not_applied
from raftstate.client.connection.many_reads import Read, ReadMany, Replies, method_of
from raftstate.client.connection.transport import Method, Request, Response, Stream, Transport
from raftstate.engines.etcd.calls import LEASES, RANGE, TIME_TO_LIVE, TXN
from raftstate.engines.etcd.clocks import MemberClocks
from raftstate.engines.etcd.commands import no_lease
from raftstate.engines.etcd.credentials import credentials_from_environment
from raftstate.engines.etcd.members import Members
from raftstate.engines.etcd.messages import (
    KEYS_END,
    REPLY_TOO_LARGE,
    TOO_MANY_OPERATIONS,
    header,
    number,
    pair,
    range_request,
)
from raftstate.engines.etcd.restores import History
from raftstate.engines.etcd.sessions import Sessions
from raftstate.engines.etcd.watches import WatchStream
from raftstate.engines.etcd.writes import CALLS_MAX, WriteStream
from raftstate.errors import UnimplementedError, WrongClusterError
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2, lease_pb2
from raftstate.protocol.limits import PAGE_PAIRS_MAX

PAIRS_PER_PAGE = 1_000
"""The maximum for a page with values. An etcd puts everything into one answer, whatever its size."""
READS_PER_TXN = 128
"""An etcd's default for `--max-txn-ops`."""
LEASES_PER_PAGE = CALLS_MAX
"""An etcd reports each lease in a separate call."""
CLOCK_WAIT_S = 1.0
"""A status waits this long for the member's time, or for half of what is left of its timeout."""

_Handler = Callable[[str, Any, float], Awaitable[Any]]


class EtcdStore(MayLoseCommits):
    """Makes the transports of one client, and implements `base.MayLoseCommits`.

    `certificates`: for TLS; None: connections are plain. Raises `ConfigError` for unusable credentials.
    """

    def __init__(self, certificates: Certificates | None = None) -> None:
        self._certificates = certificates
        self._credentials = credentials_from_environment()
        self._history = History()

    def __call__(self) -> EtcdTransport:
        """Return a transport for the running event loop."""
        members = Members(self._certificates, self._credentials, self._history)
        return EtcdTransport(members, MemberClocks(self._certificates))

    @override
    def has_lost_commits(self) -> bool:
        return bool(self._history.loss)

    @override
    def on_reconnect(self, reset: Callable[[WrongClusterError], None]) -> None:
        """Never call the function: an etcd's URL can't ask the client to go on after a loss."""


class EtcdTransport(Transport):
    """Answers a client's requests by translating them for an etcd."""

    def __init__(self, members: Members, clocks: MemberClocks) -> None:
        self._members = members
        self._clocks = clocks
        self._sessions = Sessions(self._members)
        self._turns = asyncio.Semaphore(CALLS_MAX)
        self._handlers: dict[str, _Handler] = {
            methods.STATUS.name: self._status,
            methods.GET.name: self._get,
            methods.RANGE.name: self._range,
            methods.TIME_TO_LIVE.name: self._time_to_live,
            methods.LEASES.name: self._leases,
            methods.REGISTER.name: self._sessions.register,
            methods.CLOSE.name: self._sessions.close,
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
        """Raises `UnimplementedError` for methods that etcd
        lacks.
        """
        handler = self._handlers.get(method.name)
        if handler is None:
            raise UnimplementedError(
                f"this store is an etcd, which does not support {method.name}; use etcdctl"
            )
        return cast(Response, await handler(address, request, timeout_s if silent_s is None else silent_s))

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        self._members.history.raise_if_lost()
        stream: Any
        if method.name == methods.WATCH.name:
            stream = WatchStream(self._members, address)
        else:
            stream = WriteStream(self._members, address, self._sessions, self._turns)
        return cast(Stream[Request, Response], stream)

    @override
    async def close(self) -> None:
        await self._members.close()
        await self._clocks.close()

    async def _status(
        self, address: str, request: cluster_pb2.StatusRequest, timeout_s: float
    ) -> cluster_pb2.StatusResponse:
        """Return a member's status. It counts as a leader if it knows one, because it accepts all
        requests.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            found = await self._members.status(address, timeout_s)
        except RpcFailure as failure:
            self._clocks.forget(address)
            if failure.error is not None and failure.error.code == common_pb2.ERROR_CODE_INVALID:
                raise failure.as_error(write=False) from failure  # it wants a user, and so do the others
            raise
        wait_s = min(CLOCK_WAIT_S, (began_s + timeout_s - loop.time()) / 2)
        serves = found.leader and not found.isLearner
        return cluster_pb2.StatusResponse(
            header=header(found.header),
            version=found.version,
            role=cluster_pb2.ROLE_LEADER if serves else cluster_pb2.ROLE_FOLLOWER,
            leader_id=found.leader,
            wall_clock_ms=await self._clocks.time_ms(address, wait_s),
        )

    # ---- reads

    async def read_many(self, address: str, request: ReadMany, timeout_s: float, silent_s: float) -> Replies:
        """See `many_reads.ReadingMany.read_many`. An etcd logs no transaction that only reads."""
        reads = request.reads[:READS_PER_TXN]
        while len(reads) > 1:
            txn = etcd.TxnRequest(success=[etcd.RequestOp(request_range=_query(read)) for read in reads])
            try:
                found = await self._members.unary(address, TXN, txn, silent_s)
            except RpcFailure as failure:
                is_too_large = failure.status is StatusCode.RESOURCE_EXHAUSTED
                if not is_too_large and TOO_MANY_OPERATIONS not in failure.text:
                    raise
                reads = reads[: len(reads) // 2]
                continue
            replies: dict[int, Any] = {}
            for position, response in enumerate(found.responses):
                convert = _got if isinstance(reads[position], kv_pb2.GetRequest) else _page
                replies[position] = convert(found.header, response.response_range)
            return Replies(replies)
        return Replies({0: await self.unary(address, method_of(reads[0]), reads[0], timeout_s, silent_s)})

    async def _get(self, address: str, request: kv_pb2.GetRequest, timeout_s: float) -> kv_pb2.GetResponse:
        found = await self._members.unary(address, RANGE, _query(request), timeout_s)
        return _got(found.header, found)

    async def _range(
        self, address: str, request: kv_pb2.RangeRequest, timeout_s: float
    ) -> kv_pb2.RangeResponse:
        """Read a page. If the answer is too large, ask for fewer pairs."""
        query = _query(request)
        while True:
            try:
                found = await self._members.unary(address, RANGE, query, timeout_s)
                break
            except RpcFailure as failure:
                if REPLY_TOO_LARGE not in failure.text or query.limit == 1:
                    raise
                query.limit //= 2
        return _page(found.header, found)

    async def _time_to_live(
        self, address: str, request: lease_pb2.LeaseTimeToLiveRequest, timeout_s: float
    ) -> lease_pb2.LeaseTimeToLiveResponse:
        found = await self._lease(address, request.id, timeout_s)
        if found.TTL < 0:
            raise no_lease(address, request.id)
        return lease_pb2.LeaseTimeToLiveResponse(
            header=header(found.header),
            id=request.id,
            ttl_ms=found.grantedTTL * 1_000,
            remaining_ms=found.TTL * 1_000,
            key_count=len(found.keys),
            keys=sorted(found.keys) if request.keys else (),
        )

    async def _leases(
        self, address: str, request: lease_pb2.LeaseListRequest, timeout_s: float
    ) -> lease_pb2.LeaseListResponse:
        """Return a page of leases, without those of raftstate's reserved keys, and those of other users."""
        try:
            found = await self._members.unary(address, LEASES, etcd.Empty(), timeout_s)
        except RpcFailure as failure:
            if failure.status is StatusCode.PERMISSION_DENIED:
                text = f"{failure.text}: this etcd lists leases only to a user who may read the keys of all"
                failure.error = not_applied(common_pb2.ERROR_CODE_PERMISSION_DENIED, text)
            raise
        ids = sorted(lease.ID for lease in found.leases if request.above < lease.ID)
        page = await asyncio.gather(
            *(self._readable_lease(address, lease_id, timeout_s) for lease_id in ids[:LEASES_PER_PAGE])
        )
        reply = lease_pb2.LeaseListResponse(header=header(found.header), more=len(ids) > LEASES_PER_PAGE)
        for lease in page:
            if lease is not None and lease.TTL >= 0 and not any(key >= KEYS_END for key in lease.keys):
                reply.leases.add(
                    id=lease.ID,
                    ttl_ms=lease.grantedTTL * 1_000,
                    remaining_ms=lease.TTL * 1_000,
                    key_count=len(lease.keys),
                )
        return reply

    async def _readable_lease(
        self, address: str, lease_id: int, timeout_s: float
    ) -> etcd.LeaseResponse | None:
        """Return a lease; None: it has keys that the user may not read."""
        try:
            return await self._lease(address, lease_id, timeout_s)
        except RpcFailure as failure:
            if failure.status is not StatusCode.PERMISSION_DENIED:
                raise
            return None

    async def _lease(self, address: str, lease_id: int, timeout_s: float) -> etcd.LeaseResponse:
        query = etcd.LeaseRequest(ID=number(lease_id), keys=True)
        return await self._members.unary(address, TIME_TO_LIVE, query, timeout_s)


def _query(read: Read) -> etcd.RangeRequest:
    if isinstance(read, kv_pb2.GetRequest):
        return etcd.RangeRequest(key=read.key, revision=number(read.revision), serializable=_is_local(read))
    query = range_request(read)
    query.serializable = _is_local(read)
    pairs_max = PAGE_PAIRS_MAX if query.keys_only else PAIRS_PER_PAGE
    query.limit = min(query.limit or pairs_max, pairs_max)
    return query


def _page(head: etcd.Header, found: etcd.RangeResponse) -> kv_pb2.RangeResponse:
    return kv_pb2.RangeResponse(
        header=header(head), kvs=map(pair, found.kvs), more=found.more, count=found.count
    )


def _got(head: etcd.Header, found: etcd.RangeResponse) -> kv_pb2.GetResponse:
    return kv_pb2.GetResponse(header=header(head), kv=pair(found.kvs[0]) if found.kvs else None)


def _is_local(request: kv_pb2.GetRequest | kv_pb2.RangeRequest) -> bool:
    """Return whether any data of the asked member will do. A member that lags behind does not know a revision
    that this client has already seen.
    """
    is_any = request.consistency == common_pb2.CONSISTENCY_LOCAL
    return is_any and not request.min_applied_index and not request.revision
