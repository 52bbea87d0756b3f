"""The clients of the server: one of its own, and one for each token with which somebody has logged in.

The nodes check every request of these clients. The server itself decides nothing about rights. It uses them
only to leave out what would be refused.
"""

from __future__ import annotations

import asyncio
import getpass
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from raftstate._connect import certificates_for, connect_async
from raftstate._util.tasks import Tasks, cancel_all
from raftstate.admin.looking import allow_making
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.url import endpoints_of, parse_url
from raftstate.errors import UnauthenticatedError
from raftstate.models.base.merging import batched
from raftstate.protocol.types import RightStatus
from raftstate.ui.spans import Span, overlap, span_of
from raftstate.ui.status_poller import EVERY_S, StatusPoller

LOGIN_S = 12 * 3_600
_NO_USERS = "this store has no users, and this is not the token that `raftstate ui` has printed"
_LOGINS_MAX = 10_000
_IDLE_S = 900
"""A token's client is closed when no page has used it for so long. Its logins stay."""


class Visitor:
    """A user of the web UI, with a client that has their rights."""

    def __init__(self, client: AsyncClient, url: str | None) -> None:
        self.client = client
        self.store = batched(client)
        """For the models. The entries of a page share their requests in it."""
        self.poller = StatusPoller(client, guesses=not url)
        parsed = parse_url(url)
        self.has_tls = bool(certificates_for(parsed))
        self.database = parsed if parsed.postgres or parsed.sqlite else None
        self.used_at = time.monotonic()
        self.kept: dict[Callable[..., Awaitable[Any]], tuple[float, Any]] = {}
        """The cache of `live.cached_read`: for each function, when it is due again, and its task."""

    @property
    def user(self) -> str:
        """The user's name; empty: the cluster is open, or no node has answered yet."""
        return next((node.user for node in self.poller.nodes if node.user), "")

    @property
    def rights(self) -> tuple[RightStatus, ...] | None:
        """The user's rights; None: there is no user."""
        return next((node.rights for node in self.poller.nodes if node.user), None)

    @property
    def name(self) -> str:
        """The name for notes. Without users, only the account that runs the server gets in."""
        try:
            return self.user or f"{getpass.getuser()} on {socket.gethostname()}"
        except (KeyError, OSError):  # a container may run under a number without a name
            return f"somebody on {socket.gethostname()}"

    def readable(self, span: Span) -> list[Span]:
        """Return the parts of a span that the visitor may read, in order."""
        rights = self.rights
        if rights is None:
            return [span] if span[0] < span[1] else []
        return overlap(span, (span_of(right.prefix) for right in rights if right.action == "r"))


class _Login(NamedTuple):
    token: str
    ends_at: float


class Visitors:
    """All visitors of a server.

    Args:
        url: the cluster; see `raftstate.connect`.
        timeout_s: the timeout of each request to it.
    """

    def __init__(self, url: str | None, timeout_s: float) -> None:
        self._url = url
        self._timeout_s = timeout_s
        self._by_token: dict[str | None, Visitor] = {}
        """None is the token of this process, wherever `connect` finds it."""
        self._logins: dict[str, _Login] = {}
        self._tasks = Tasks()

    def start(self) -> None:
        """Begin to watch the cluster, so that the first page has a past to show. Raises `ConfigError`."""
        self._open(None)

    async def close(self) -> None:
        """Close all clients."""
        await cancel_all(self._tasks)

    def _open(self, token: str | None) -> Visitor:
        """Return the visitor with a token. All clients of the server are made here."""
        if token not in self._by_token:
            client = connect_async(self._url, timeout=self._timeout_s, token=token)
            allow_making(client, False)
            self._by_token[token] = Visitor(client, self._url)
            self._tasks.start(self._serve(token))
        return self._by_token[token]

    async def _serve(self, token: str | None) -> None:
        visitor = self._by_token[token]
        try:
            await visitor.poller.ask()
            while token is None or (visitor.user and time.monotonic() - visitor.used_at < _IDLE_S):
                await asyncio.sleep(EVERY_S)
                await visitor.poller.ask()
        finally:
            del self._by_token[token]
            visitor.poller.has_asked.set()
            for _, read in visitor.kept.values():
                read.cancel()
            await visitor.client.close()

    async def with_token(self, token: str | None) -> Visitor:
        """Return the visitor with a token; None: the one of this process.

        Raises:
            UnauthenticatedError: the token is no user's.
            NoLeaderError: no node answers, so the token can't be checked.
        """
        if token is not None and not engine_of(endpoints_of(self._url)).has("users"):
            raise UnauthenticatedError(_NO_USERS)
        visitor = self._open(token)
        visitor.used_at = time.monotonic()
        await visitor.poller.has_asked.wait()
        error = visitor.poller.error
        if isinstance(error, UnauthenticatedError):
            raise UnauthenticatedError("this token belongs to no user" if token else "log in with your token")
        if token is not None and not visitor.user:
            raise error or UnauthenticatedError(_NO_USERS)
        visitor.poller.watch_at_leader()
        return visitor

    async def log_in(self, token: str) -> str:
        """Return the secret for a cookie that stands for a token. Raises as `with_token`."""
        await self.with_token(token)
        if len(self._logins) >= _LOGINS_MAX:
            del self._logins[next(iter(self._logins))]
        secret = secrets.token_urlsafe(32)
        self._logins[secret] = _Login(token, time.monotonic() + LOGIN_S)
        return secret

    def log_out(self, secret: str) -> None:
        """End a login."""
        self._logins.pop(secret, None)

    def token_of(self, secret: str) -> str | None:
        """Return the token of a login; None: there is no such login any more."""
        login = self._logins.get(secret)
        return login.token if login and login.ends_at > time.monotonic() else None
