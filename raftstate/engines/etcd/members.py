"""The connections to an etcd's members. They notice if the etcd was restored; see `restores`."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Any

from typing_extensions import override

from raftstate._util.tls import Certificates
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.transport import Method, Request, Response
from raftstate.engines.etcd.calls import STATUS, TIME_TO_LIVE
from raftstate.engines.etcd.credentials import Credentials
from raftstate.engines.etcd.logins import LoggedIn, is_local_read
from raftstate.engines.etcd.restores import History
from raftstate.engines.etcd.tasks import SharedTasks
from raftstate.pb.etcd import rpc_pb2 as etcd

QUIET_S = 5.0
"""A member is checked again after this long without an answer. It may have been restored meanwhile, although
no call has failed.
"""
VERIFY_S = 5.0
"""The time limit of each request that checks a member."""

_NO_LEASE = etcd.LeaseRequest(ID=0)


class Members(LoggedIn):
    """The members of an etcd. Their addresses begin with `etcd://`.

    A member is checked against the client's `history` after a failure, after a pause, and when its answer is
    older than one before. All calls raise `WrongClusterError` once a check has shown a restore.
    """

    def __init__(
        self, certificates: Certificates | None, credentials: Credentials | None, history: History
    ) -> None:
        super().__init__(certificates, credentials)
        self.history = history
        self._trusted_until_s: dict[str, float] = {}
        self._checks = SharedTasks(self._verify)

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + (timeout_s if silent_s is None else silent_s)
        # A local read may be old, and must not wait for a leader.
        is_local = is_local_read(request)
        is_status = method is STATUS or request is _NO_LEASE
        self.history.raise_if_lost()
        if not is_local and not is_status and self._is_due(address, loop.time()):
            await self.check(address, deadline_s - loop.time())

        seen = self.history.seen  # as of now: answers that come during the request may rightly be newer
        try:
            reply: Any = await super().unary(address, method, request, deadline_s - loop.time())
        except RpcFailure as failure:
            if failure.status in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED):
                self.doubt(address)
            raise

        # Before the caller gets the reply, rule out that it comes from a restored etcd.
        header = reply.header
        now_s = loop.time()
        self.history.raise_if_lost()
        if not is_local:
            if seen.is_ahead_of(header) or self._is_due(address, now_s):
                self.doubt(address)
                try:
                    await self.check(address, deadline_s - now_s)
                except RpcFailure as failure:  # the request is done, so this must not look like its refusal
                    raise RpcFailure(address, StatusCode.UNAVAILABLE, failure.text, None) from failure
            self._trusted_until_s[address] = now_s + QUIET_S

        # Remember the reply, so that a later check can tell whether the etcd still has it.
        if isinstance(request, etcd.RangeRequest):
            kv = reply.kvs[0] if reply.kvs else etcd.KeyValue(key=request.key)
            self.history.note(header, kv.key, kv.mod_revision)
        elif seen.cluster_id or not is_status:  # the first statuses may come from any cluster
            self.history.note(header)
        answer: Response = reply
        return answer

    @override
    async def renew(self, address: str, lease_id: int, timeout_s: float) -> etcd.LeaseResponse:
        self.history.raise_if_lost()
        try:
            return await super().renew(address, lease_id, timeout_s)
        except RpcFailure:
            self.doubt(address)
            raise

    async def status(self, address: str, timeout_s: float) -> etcd.StatusResponse:
        """Return a member's status. Raises `RpcFailure`."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        try:
            return await self.unary(address, STATUS, etcd.Empty(), timeout_s)
        except RpcFailure as failure:
            if failure.status is not StatusCode.PERMISSION_DENIED:
                raise
        # Some etcds tell their status to root alone. Any user may ask for a lease that doesn't exist, and
        # only the leader can answer that. It stays unknown who leads, so the member stands for it.
        found = await self.unary(address, TIME_TO_LIVE, _NO_LEASE, deadline_s - loop.time())
        return etcd.StatusResponse(header=found.header, leader=found.header.member_id)

    def doubt(self, address: str) -> None:
        """Make the next `check` ask the member."""
        self._trusted_until_s.pop(address, None)

    async def check(self, address: str, timeout_s: float) -> None:
        """Check a member against the history, if that is due. Raises `WrongClusterError`, `RpcFailure`."""
        self.history.raise_if_lost()
        if self._is_due(address, asyncio.get_running_loop().time()) and self.history.seen.revision:
            await self._checks.run(address, timeout_s)

    @override
    async def close(self) -> None:
        await super().close()
        await self._checks.close()

    def _is_due(self, address: str, now_s: float) -> bool:
        return now_s >= self._trusted_until_s.get(address, -math.inf)

    async def _verify(self, address: str) -> None:
        await self.token(address, VERIFY_S)  # a restored etcd may not answer a suspect one
        await self.history.verify(partial(super().unary, address, timeout_s=VERIFY_S))
        self._trusted_until_s[address] = asyncio.get_running_loop().time() + QUIET_S
