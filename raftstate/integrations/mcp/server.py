"""Serves the tools of `raftstate mcp`, and finds out who calls them.

Over HTTP, each call reaches a closed cluster through a new client with the caller's token. So the cluster
decides, also about a token that was withdrawn. A store without users can't, so there the caller needs the
access token of the account that runs the server.
"""

from __future__ import annotations

import asyncio
import hmac
import inspect
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from fastmcp import FastMCP
from fastmcp.exceptions import ToolError
from fastmcp.server.dependencies import get_http_request
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse

import raftstate
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import engine_of
from raftstate.errors import InvalidArgumentError, RaftstateError, UnauthenticatedError
from raftstate.integrations.mcp.tools import INSTRUCTIONS, Tools
from raftstate.models import AsyncMemory
from raftstate.models.memory.calls import for_lists

DEFAULT_OWNER = "default"
_CALLER = "raftstate.caller"
"""Where a request's scope has its token and its user."""
_SEND_TOKEN = "send the token of one of the cluster's users, as `Authorization: Bearer TOKEN`"
_SEND_ACCESS_TOKEN = (
    "send the token from the file that `raftstate mcp` names, as `Authorization: Bearer TOKEN`"
)
_OPEN_S = 3.0
"""How long an HTTP server trusts that a cluster has no users. Asking takes a request to each node."""


class Service:
    """An MCP server.

    Args:
        client: for all calls, unless callers bring tokens.
        connect: returns a new client for `token=`.
        owner: whose memories to serve; None: those of the token's user, or else `DEFAULT_OWNER`.
        embed, embed_query: see `AsyncClient.memory`. A plain function runs on a thread.
        keep, hybrid, fusion, neighbors: see `AsyncClient.memory`.
    """

    def __init__(
        self,
        client: AsyncClient,
        connect: Callable[..., AsyncClient],
        owner: str | None,
        embed: Callable[..., Any] | None,
        keep: float | None,
        *,
        embed_query: Callable[..., Any] | None = None,
        hybrid: bool = False,
        fusion: str = "fixed",
        neighbors: bool = False,
    ) -> None:
        self._memory_options: dict[str, Any] = {
            "embed": None if embed is None else partial(_on_thread, embed),
            "embed_query": None if embed_query is None else partial(_on_thread, for_lists(embed_query)),
            "fusion": fusion,
            "keep": keep,
            "hybrid": hybrid,
            "neighbors": neighbors,
        }
        # This refuses bad arguments now.
        client.memory(DEFAULT_OWNER if owner is None else owner, **self._memory_options)
        self._client = client
        self._connect = connect
        self._owner = owner
        self._wants_tokens = False
        self._open_until: float | None = None
        """When to ask again whether the cluster has users; None: never, because this serves stdio."""
        self._server = FastMCP("raftstate", instructions=INSTRUCTIONS, version=raftstate.__version__)
        Tools(self._open_memory).add_to(self._server)

    async def wants_tokens(self) -> bool:
        """Return whether the store is a cluster that has users."""
        try:
            return bool(await _user_of(self._client))
        except UnauthenticatedError:
            return True

    async def serve_stdio(self) -> None:
        """Serve on stdin and stdout, until stdin ends."""
        await self._server.run_stdio_async(show_banner=False, log_level="WARNING")

    async def serve_http(self, listener: socket.socket, access_token: str | None, *, is_local: bool) -> None:
        """Serve until a signal comes. Requests from other sites are refused, and with `is_local` also those
        for other hosts. A web page could otherwise reach the server through its visitor's browser.

        `access_token`: what callers send while the store has no users; None: it has users.
        """
        self._wants_tokens = access_token is None
        self._open_until = 0.0
        host, port = listener.getsockname()[:2]
        middleware = [] if is_local else [Middleware(_SameOrigin)]
        middleware.append(Middleware(_TokenCheck, partial(self._admit, access_token)))
        await self._server.run_http_async(
            show_banner=False,  # it would also ask the package index for a newer version
            log_level="WARNING",
            host=host,
            port=port,
            path="/mcp",
            sockets=[listener],
            stateless_http=True,  # so no session can pass from one token to another
            host_origin_protection=is_local,
            middleware=middleware,
        )

    async def _admit(self, access_token: str | None, scope: Any) -> None:
        """Raise `UnauthenticatedError` unless a request has the token that the store needs now."""
        has_access = access_token is not None and hmac.compare_digest(
            _bearer(scope).encode(), access_token.encode()
        )
        if not has_access:
            await self._notice_users()
        if self._wants_tokens:
            scope[_CALLER] = await _caller_of(scope, self._connect)
        elif not has_access:
            raise UnauthenticatedError(_SEND_ACCESS_TOKEN)

    async def _notice_users(self) -> None:
        """Want tokens once the cluster has users. Otherwise callers would act as the certificate's user."""
        if self._wants_tokens or self._open_until is None or time.monotonic() < self._open_until:
            return
        if await self.wants_tokens():
            self._wants_tokens = True
        self._open_until = time.monotonic() + _OPEN_S

    @asynccontextmanager
    async def _open_memory(self) -> AsyncIterator[AsyncMemory]:
        try:
            await self._notice_users()
            if self._wants_tokens:
                scope = get_http_request().scope  # it may have passed `_TokenCheck` before there were users
                token, user = scope.get(_CALLER) or await _caller_of(scope, self._connect)
                async with self._connect(token=token) as client:
                    yield client.memory(self._owner or user, **self._memory_options)
            else:
                if self._owner is None and self._open_until is None:
                    self._owner = await _user_of(self._client) or DEFAULT_OWNER
                yield self._client.memory(self._owner or DEFAULT_OWNER, **self._memory_options)
        except RaftstateError as error:
            raise ToolError(error.message) from None


class _SameOrigin:
    """ASGI middleware that refuses requests from the pages of other sites. FastMCP's own guard would need to
    know the server's names.
    """

    def __init__(self, app: Any) -> None:
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        app = self._app
        if scope["type"] != "lifespan":
            headers = Headers(scope=scope)
            origin = headers.get("origin")
            hosts = (headers.get(name, "").lower() for name in ("host", "x-forwarded-host"))
            if origin and origin.lower().partition("://")[2] not in filter(None, hosts):
                app = PlainTextResponse("a page of another site has sent this request", 403)
        await app(scope, receive, send)


class _TokenCheck:
    """ASGI middleware that lets a request pass unless `admit` raises."""

    def __init__(self, app: Any, admit: Callable[[Any], Awaitable[None]]) -> None:
        self._app = app
        self._admit = admit

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        app = self._app
        if scope["type"] != "lifespan":
            try:
                await self._admit(scope)
            except UnauthenticatedError as error:
                app = PlainTextResponse(error.message, 401, {"WWW-Authenticate": "Bearer"})
            except RaftstateError:  # its message would name the nodes to an unknown caller
                app = PlainTextResponse("the cluster does not answer; try again", 503)
        await app(scope, receive, send)


def _bearer(scope: Any) -> str:
    """Return the token of a request; empty: it has none."""
    scheme, _, token = Headers(scope=scope).get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


async def _caller_of(scope: Any, connect: Callable[..., AsyncClient]) -> tuple[str, str]:
    """Return the token of a request, and its user. Raises `UnauthenticatedError`."""
    token = _bearer(scope)
    # The cluster's own refusal would name the nodes to an unknown caller.
    with suppress(UnauthenticatedError, InvalidArgumentError):
        if token:
            async with connect(token=token) as client:
                if user := await _user_of(client):  # a cluster that was opened again takes any token
                    return token, user
    raise UnauthenticatedError(_SEND_TOKEN)


async def _on_thread(embed: Callable[..., Any], texts: list[str]) -> Any:
    """Call `embed` on a thread. If it returns a coroutine, run that on the event loop."""

    def call() -> Any:
        result = embed(texts)
        return list(result) if isinstance(result, Iterator) else result  # a generator does its work only now

    result = await asyncio.to_thread(call)
    return await result if inspect.isawaitable(result) else result


async def _user_of(client: AsyncClient) -> str:
    """Return the name of a client's user; empty: the store has no users. Raises `UnauthenticatedError`."""
    if not engine_of(client.endpoints).has("users"):
        return ""
    return max(node.user for node in await client.status())
