"""Sessions, in which each serial is used only once. Each has a lease for its markers."""

from __future__ import annotations

import asyncio

from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.etcd.calls import GRANT, REVOKE
from raftstate.engines.etcd.markers import Marker
from raftstate.engines.etcd.members import Members
from raftstate.engines.etcd.messages import NUMBER_MAX, error_of, header
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, session_pb2

SESSION_S = 600
"""How long a client's markers remain if it can't delete them."""
RENEWALS = 3
"""The lease of a writing session is renewed this often within its time to live."""


class Session:
    """A session, in which each serial is used only once. `lease_id`: the lease of its markers."""

    def __init__(self, lease_id: int, renewed_s: float) -> None:
        self.lease_id = lease_id
        self.renewed_s = renewed_s
        self.open: dict[int, int] = {}
        """Serials that were sent and not answered yet, even if their callers are gone, with the number of
        resends.
        """
        self.revoked_keys: dict[int, int] = {}
        """The number of keys that a lease had before the write with this serial revoked it."""

    def forget(self, serial: int) -> None:
        """Forget a write that was answered or will never run."""
        self.open.pop(serial, None)
        self.revoked_keys.pop(serial, None)

    def marker(self, serial: int) -> Marker:
        """Return a write's marker."""
        return Marker(self.lease_id, serial)


class Sessions:
    """The consecutive sessions of one client."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._sessions: dict[int, Session] = {}

    async def register(
        self, address: str, request: session_pb2.RegisterRequest, timeout_s: float
    ) -> session_pb2.RegisterResponse:
        """Open a session. Raises `RpcFailure`."""
        lease_id = max(1, request.nonce & NUMBER_MAX)
        sent_s = asyncio.get_running_loop().time()
        etcd_request = etcd.GrantRequest(ID=lease_id, TTL=SESSION_S)
        try:
            granted = await self._members.unary(address, GRANT, etcd_request, timeout_s)
        except RpcFailure as failure:
            failure.error = error_of(failure)  # so that the client doesn't retry a final error
            raise
        self._sessions[lease_id] = Session(lease_id, sent_s)
        return session_pb2.RegisterResponse(
            header=header(granted.header),
            session=common_pb2.SessionId(index=lease_id, nonce=request.nonce),
            ttl_ms=granted.TTL * 1_000,
        )

    async def close(
        self, address: str, request: session_pb2.CloseRequest, timeout_s: float
    ) -> session_pb2.CloseResponse:
        """End a session, and delete its markers. Raises `RpcFailure`."""
        self._sessions.pop(request.session.index, None)
        etcd_request = etcd.LeaseRequest(ID=request.session.index)
        revoked = await self._members.unary(address, REVOKE, etcd_request, timeout_s)
        return session_pb2.CloseResponse(header=header(revoked.header))

    async def find_alive(self, address: str, session_id: int, timeout_s: float) -> Session | None:
        """Return a session, after renewing it if necessary; None: it has ended. Raises `RpcFailure`."""
        session = self._sessions.get(session_id)
        now_s = asyncio.get_running_loop().time()
        if session is None or now_s < session.renewed_s + SESSION_S / RENEWALS:
            return session
        return session if await self.renew_session(address, session, timeout_s) else None

    async def renew_session(self, address: str, session: Session, timeout_s: float) -> bool:
        """Renew a session. Return False if it has ended. Raises `RpcFailure`."""
        sent_s = asyncio.get_running_loop().time()
        renewed = await self._members.renew(address, session.lease_id, timeout_s)
        if renewed.TTL <= 0:
            self._sessions.pop(session.lease_id, None)
            return False
        session.renewed_s = sent_s
        return True
