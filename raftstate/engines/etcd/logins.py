"""Logs in to an etcd's members with a password, and again whenever a token has become stale.

A token becomes stale when it expires, when its member restarts, and when anybody changes a user or a role.
etcd checks the token before it does anything, so a refused request can be sent again. Each member has its own
token, because members forget tokens one by one, and a silent member must not delay the login at another.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

from raftstate._util.tls import Certificates
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.errors import RpcFailure, StatusCode, no_answer, not_applied
from raftstate.client.connection.transport import Metadata, Method, Request, Response
from raftstate.engines.etcd.calls import AUTHENTICATE, KEEP_ALIVE
from raftstate.engines.etcd.credentials import HOW_TO_GIVE, USER_VARIABLE, Credentials
from raftstate.engines.etcd.tasks import SharedTasks
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2

T = TypeVar("T")

LOGIN_S = 10.0
"""The time limit of a login. etcd hashes the password, which may take longer than a call waits."""
REFUSED_S = 1.0
"""A refused password isn't sent again for this long, because each attempt costs etcd a hash."""
SUSPECT_S = 30.0
"""Timeouts cause at most one login in this time, so that logins don't add to the load of a slow etcd."""

_WANTS_USER = "user name is empty"
_STALE = (_WANTS_USER, "invalid auth token", "revision of auth store is old", "revision in header is old")
"""Parts of etcd's errors for a missing or stale token. The last is from some versions of etcd 3.4."""


def is_stale(text: str) -> bool:
    """Return whether an error of etcd asks for a new login."""
    return any(sign in text for sign in _STALE)


def is_local_read(request: object) -> bool:
    """Return whether a member answers a request without the others."""
    return isinstance(request, etcd.RangeRequest) and request.serializable


class LoggedIn(Channels):
    """Connections whose calls carry a token. `credentials`: None: there is no login."""

    def __init__(self, certificates: Certificates | None, credentials: Credentials | None) -> None:
        super().__init__(certificates)
        self._credentials = credentials
        self._tokens: dict[str, str] = {}
        """By address. Empty: the etcd has no authentication."""
        self._suspects: set[str] = set()
        """The addresses whose token is to be replaced; see `_suspect`."""
        self._kept_until_s: dict[str, float] = {}
        self._logins = SharedTasks(self._log_in)
        self._refused: dict[str, tuple[int, float]] = {}
        """By address: the hash of the last refused password, and when to try it again."""

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        call = partial(super().unary, address, method, request)
        timeout_s = timeout_s if silent_s is None else silent_s
        return await self._with_token(address, call, timeout_s, is_local=is_local_read(request))

    async def renew(self, address: str, lease_id: int, timeout_s: float) -> etcd.LeaseResponse:
        """Restart a lease's time to live. Raises `RpcFailure`."""
        return await self._with_token(address, partial(self._keep_alive, address, lease_id), timeout_s)

    async def token(self, address: str, timeout_s: float, *, is_local: bool = False) -> str:
        """Return the token that the next call gets, after a login if necessary. Raises `RpcFailure`.

        `is_local`: the call needs no quorum. A login needs one, so such a call keeps using a suspect token
        while the login runs.
        """
        if is_local and address in self._suspects and address in self._tokens:
            self._logins.begin(address)
            return self._tokens[address]
        while self._credentials is not None and (address not in self._tokens or address in self._suspects):
            await self._logins.run(address, timeout_s)
        return self._tokens.get(address, "")

    @override
    async def close(self) -> None:
        await super().close()
        await self._logins.close()

    @override
    def _metadata(self, address: str, method: Method[Any, Any]) -> Metadata:
        token = self._tokens.get(address)
        return (("token", token),) if token and method is not AUTHENTICATE else ()

    async def _with_token(
        self, address: str, call: Callable[[float], Awaitable[T]], timeout_s: float, *, is_local: bool = False
    ) -> T:
        """Make a call, which takes its timeout. If its token is stale, log in and make it once more."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        for _ in range(2):
            token = await self.token(address, deadline_s - loop.time(), is_local=is_local)
            try:
                return await call(deadline_s - loop.time())
            except RpcFailure as failure:
                text = failure.text
                if failure.status is StatusCode.DEADLINE_EXCEEDED:
                    self._suspect(address, token)
                if not is_stale(text):
                    raise
            if self._credentials is None and _WANTS_USER in text:
                text += f": this etcd asks for a user and a password; {HOW_TO_GIVE}"
                error = not_applied(common_pb2.ERROR_CODE_INVALID, text)
                raise RpcFailure(address, StatusCode.INVALID_ARGUMENT, text, error)
            if self._tokens.get(address) == token:  # otherwise another call has noticed it first
                del self._tokens[address]
        # Somebody is changing the rights at the moment. That passes, so the client tries again.
        error = not_applied(common_pb2.ERROR_CODE_NO_LEADER, text)
        raise RpcFailure(address, StatusCode.UNAVAILABLE, text, error)

    def _suspect(self, address: str, token: str) -> None:
        """Mark a token for replacement, because a call with it got no answer.

        etcd's "simple" tokens contain the log index of their login, and a member makes the call wait until it
        has reached that index. A restored etcd may never reach it.
        """
        now_s = asyncio.get_running_loop().time()
        if token and self._tokens.get(address) == token and now_s >= self._kept_until_s.get(address, 0):
            self._suspects.add(address)
            self._kept_until_s[address] = now_s + SUSPECT_S

    async def _log_in(self, address: str) -> None:
        try:
            self._tokens[address] = await self._new_token(address)
        except Exception as error:
            # Error trackers record the variables of each frame, and these hold the password.
            traceback.clear_frames(error.__traceback__)
            raise error from None
        self._suspects.discard(address)

    async def _new_token(self, address: str) -> str:
        assert self._credentials is not None
        loop = asyncio.get_running_loop()
        user = self._credentials.user
        password = self._credentials.password()
        refused, until_s = self._refused.get(address, (0, 0.0))
        if refused != hash(password) or loop.time() >= until_s:
            try:
                request = etcd.AuthenticateRequest(name=user, password=password)
                return (await super().unary(address, AUTHENTICATE, request, LOGIN_S)).token
            except RpcFailure as failure:
                if "authentication is not enabled" in failure.text:
                    return ""
                if "authentication failed" not in failure.text:
                    raise
            self._refused[address] = hash(password), loop.time() + REFUSED_S
        source = self._credentials.source
        text = f"{address} refuses the login; check {USER_VARIABLE}, and the password in {source}"
        error = not_applied(common_pb2.ERROR_CODE_UNAUTHENTICATED, text)
        raise RpcFailure(address, StatusCode.UNAUTHENTICATED, text, error)

    async def _keep_alive(self, address: str, lease_id: int, timeout_s: float) -> etcd.LeaseResponse:
        stream = self.stream(address, KEEP_ALIVE)
        try:
            async with asyncio.timeout(timeout_s):
                await stream.write(etcd.LeaseRequest(ID=lease_id))
                renewed = await stream.read()
        except TimeoutError:
            raise no_answer(address, timeout_s) from None
        finally:
            stream.cancel()
        if renewed is None:
            raise RpcFailure(address, StatusCode.UNAVAILABLE, "the stream ended", None)
        return renewed
