"""The ASGI app of `raftstate ui`. It turns the tables in `routes` into pages, JSON and event streams."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import asdict
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import Message, Receive, Scope, Send

from raftstate.admin.looking import allow_making
from raftstate.errors import (
    ConfigError,
    DeadlineError,
    IndefiniteError,
    InvalidArgumentError,
    NoLeaderError,
    NotFoundError,
    PermissionDeniedError,
    RaftstateError,
    UnauthenticatedError,
)
from raftstate.ui import openapi, pages
from raftstate.ui.arguments import checked, in_form, in_json, in_query
from raftstate.ui.events import EventStream, Sent, as_json, only_failure
from raftstate.ui.failures import Failure, failure_of
from raftstate.ui.formats import base_path, link
from raftstate.ui.guard import APP_PATH, TOKEN_HEADER, Guard
from raftstate.ui.logins import Visitor
from raftstate.ui.routes import FOLLOWS, STEPS, TAB_ARGUMENTS, VIEWS, WRITES, Function, arguments_of
from raftstate.ui.views import agents
from raftstate.ui.views.actions import Action
from raftstate.ui.views.lists import UNREADABLE, Page

_OWN_PATH = re.compile(r"/(?![/\\])[!-~]*")
"""After a login, redirect only to a path of this server."""


class Site:
    """The app. `own_pages`: a folder to serve below /app/."""

    def __init__(self, guard: Guard, own_pages: Path | None) -> None:
        self._guard = guard
        self._own_pages = None if own_pages is None else StaticFiles(directory=own_pages, html=True)
        self.closing = asyncio.Event()
        """Ends all streams."""
        handlers: dict[Any, Any] = dict.fromkeys(
            (RaftstateError, HTTPException, ClientDisconnect), self._error_response
        )
        self._app = Starlette(routes=self._routes(), exception_handlers=handlers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, also one that the end of the server cuts off. uvicorn would log a traceback."""
        has_begun = False

        async def sending(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            await self._app(scope, receive, sending)
        except asyncio.CancelledError:
            if not self.closing.is_set():
                raise
            if not has_begun:
                kind = IndefiniteError if scope["method"] == "POST" else DeadlineError
                failure = failure_of(kind("the server has stopped before the store answered"))
                await _json(failure, failure.status)(scope, receive, send)

    def _routes(self) -> list[BaseRoute]:
        def route(
            path: str, answer: Callable[..., Awaitable[Response]], *row: Any, post: bool = False
        ) -> Route:
            return Route(path, partial(answer, *row), methods=["POST" if post else "GET"], name=path)

        routes: list[BaseRoute] = [
            Mount("/static", StaticFiles(directory=Path(__file__).with_name("static"))),
            Mount(APP_PATH, self._own_page),
            route("/login", self._follow_link),
            route("/login", self._log_in, post=True),
            route("/logout", self._log_out, post=True),
            route("/work", self._work),
            route("/agent.svg", self._drawing),
            route("/api/", self._manual),
            route("/api/openapi.json", self._openapi),
            route("/api/me", self._me),
        ]
        for name, view in VIEWS.items():
            routes += [
                route(link(name), self._page, name),
                route(f"/api/{name}", self._view_as_json, view.read),
            ]
            if view.live:
                routes.append(route(f"/live/{name}", self._live, name))
        for name, action in STEPS.items():
            routes += [
                route(f"/do/{name}", self._confirmation_page, action),
                route(f"/do/{name}", self._submit_action, action, post=True),
                route(f"/api/{name}", self._plan_action, action),
                route(f"/api/{name}", self._run_action, action, post=True),
            ]
        routes += [route(f"/api/{name}", self._write, write, post=True) for name, write in WRITES.items()]
        return routes + [route(f"/api/follow/{name}", self._follow, each) for name, each in FOLLOWS.items()]

    # ---- pages

    def _frame(self, request: Request, visitor: Visitor | None, tab: str = "") -> pages.Frame:
        return pages.Frame(visitor, tab, self._guard.page_token(request), self._guard.is_logged_in(request))

    async def _page(self, name: str, request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        view = VIEWS[name]
        arguments = checked(in_query(request), arguments_of(view.read))
        shown = await view.read(visitor, **asdict(arguments))
        return HTMLResponse(pages.view(name, shown, arguments, self._frame(request, visitor, view.tab)))

    async def _work(self, request: Request) -> Response:
        """Lead to the first tab of Work that has something to show."""
        visitor = await self._guard.visitor(request)
        tabs = self._frame(request, visitor).work
        for name in tabs:
            if await _has_items(visitor, name):
                return RedirectResponse(pages.tab(name), 303)
        return RedirectResponse(pages.tab(next(iter(tabs), "home")), 303)

    async def _live(self, name: str, request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        read, tab, live = VIEWS[name]
        arguments = checked(in_query(request), arguments_of(read))
        frame = self._frame(request, visitor, tab)
        assert live is not None

        async def changed() -> AsyncGenerator[Sent]:
            last = ""
            async with aclosing(
                live(visitor, partial(read, visitor, **asdict(arguments)), arguments)
            ) as views:
                async for shown in views:
                    html = pages.view(name, shown, arguments, frame, layout="part.html")
                    if html != last:
                        last = html
                        yield Sent(html)

        # A watch waits silently while no node answers, so the stream must check. Home shows that by itself.
        return self._stream(request, visitor, changed(), needs_nodes=name != "home")

    async def _confirmation_page(self, kind: type[Action], request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        action = checked(in_query(request), kind)
        frame = self._frame(request, visitor, VIEWS[action.subject.view].tab)
        plan = await action.plan(visitor)
        inputs = await action.form(visitor)
        variants = await action.variants(visitor)
        path = request.url.path.removeprefix("/")
        given = in_query(request)
        links = {words: link(path, **given | dict(more)) for words, more in variants.items()}
        values = {"step": action, "plan": plan, "inputs": inputs, "variants": links}
        return HTMLResponse(pages.render("question", frame, action=_current_url(request), **values))

    async def _submit_action(self, kind: type[Action], request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        typed = await in_form(request)
        self._guard.check_change(request, typed.pop("page_token", ""))
        allow_making(visitor.client, True)
        given = in_query(request)
        asked = checked(given | {name: typed[name] for name in kind.__struct_fields__ if name in typed}, kind)
        action = checked(given | await asked.arguments_in(visitor, typed), kind)
        await action.run(visitor)
        return RedirectResponse(link(action.then.view, **action.then.arguments), 303)

    async def _drawing(self, request: Request) -> Response:
        drawn = await _call(agents.drawing, await self._guard.visitor(request), in_query(request))
        return Response(drawn, media_type="image/svg+xml")

    async def _follow_link(self, request: Request) -> Response:
        """Log in by the printed link, or show the form. A user's token doesn't belong into an address."""
        token = request.query_params.get("token")
        if token is None:
            return await self._login_form(request)
        if not self._guard.is_access_token(token):
            return await self._login_form(request, "this is not the link that the server has printed", 401)
        response = RedirectResponse(_next_url(request), 303)
        await self._guard.log_in(request, token, response)
        return response

    async def _login_form(self, request: Request, error: str = "", status: int = 200) -> Response:
        frame = self._frame(request, None)
        values = {"onward": _next_url(request), "error": error, "has_link": self._guard.has_access_token}
        return HTMLResponse(pages.render("login", frame, **values), status)

    async def _log_in(self, request: Request) -> Response:
        typed = await in_form(request)
        response = RedirectResponse(_next_url(request), 303)
        self._guard.check_login(request, typed.get("page_token", ""))
        try:
            await self._guard.log_in(request, typed.get("token", "").strip(), response)
        except (UnauthenticatedError, InvalidArgumentError) as error:
            return await self._login_form(request, error.message, 401)
        return response

    async def _log_out(self, request: Request) -> Response:
        self._guard.check_change(request, (await in_form(request)).get("page_token", ""))
        response = RedirectResponse(link("home"), 303)
        self._guard.log_out(request, response)
        return response

    async def _manual(self, request: Request) -> Response:
        frame = self._frame(request, await self._guard.visitor(request), "api")
        return HTMLResponse(pages.render("api", frame, document=openapi.document()))

    async def _own_page(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._guard.visitor(Request(scope))
        if self._own_pages is None:
            raise NotFoundError("there are no pages of your own; start the server with --app DIR")
        await self._own_pages(scope, receive, send)

    # ---- JSON

    async def _openapi(self, _request: Request) -> Response:
        servers = {"servers": [{"url": base_path.get()}]} if base_path.get() else {}
        return _json(openapi.document() | servers)

    async def _me(self, request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        rights = None if visitor.rights is None else [*map(str, visitor.rights)]
        return _json(openapi.Me(visitor.name, rights, self._guard.page_token(request)))

    async def _view_as_json(self, read: Function, request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        return _json(await _call(read, visitor, in_query(request)))

    async def _plan_action(self, kind: type[Action], request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        return _json(await checked(in_query(request), kind).plan(visitor))

    async def _run_action(self, kind: type[Action], request: Request) -> Response:
        visitor = await self._visitor_for_write(request)
        return _json(await checked(await in_json(request), kind).run(visitor))

    async def _write(self, write: Function, request: Request) -> Response:
        visitor = await self._visitor_for_write(request)
        return _json(await _call(write, visitor, await in_json(request)))

    async def _visitor_for_write(self, request: Request) -> Visitor:
        visitor = await self._guard.visitor(request)
        self._guard.check_change(request, request.headers.get(TOKEN_HEADER, ""))
        allow_making(visitor.client, True)
        return visitor

    async def _follow(self, follow: Function, request: Request) -> Response:
        visitor = await self._guard.visitor(request)
        given = in_query(request)
        # A browser that connects again repeats the URL, whose `after` is then out of date.
        if last := request.headers.get("last-event-id"):
            given["after"] = last
        try:
            updates = await _call(follow, visitor, given)
        except (NoLeaderError, DeadlineError) as error:
            return only_failure(error)  # a browser would never connect again after the status 503

        async def events() -> AsyncGenerator[Sent]:
            async for update in updates:
                yield Sent(update, update.id)

        return self._stream(request, visitor, events(), needs_nodes=False)

    def _stream(
        self, request: Request, visitor: Visitor, events: AsyncGenerator[Sent], *, needs_nodes: bool
    ) -> Response:
        async def check() -> None:
            if await self._guard.visitor(request) is not visitor:
                raise UnauthenticatedError("your login has ended")
            if needs_nodes and isinstance(visitor.poller.error, NoLeaderError):
                raise NoLeaderError("no node answers")

        return EventStream(events, check, self.closing)

    async def _error_response(self, request: Request, error: Exception) -> Response:
        if isinstance(error, RaftstateError):
            failure = failure_of(error)
        else:
            status = error.status_code if isinstance(error, HTTPException) else 400
            what = f"there is no {request.method} {request.url.path}; /api/ lists all calls"
            failure = Failure("HTTPError", what, "", "not_applied", status)
        if request.url.path.startswith(("/api/", "/live/")) and request.url.path != "/api/":
            return _json(failure, failure.status)
        if failure.status == 401:
            return RedirectResponse(
                link("login", next=_current_url(request) if request.method == "GET" else ""), 303
            )
        try:
            visitor = await self._guard.visitor(request)
        except RaftstateError:
            visitor = None  # the page then has no menu
        frame = self._frame(request, visitor)
        return HTMLResponse(pages.render("failure", frame, failure=failure), failure.status)


async def _call(function: Function, visitor: Visitor, given: dict[str, Any]) -> Any:
    return await function(visitor, **asdict(checked(given, arguments_of(function))))


def _json(value: object, status: int = 200) -> Response:
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else None
    return Response(as_json(value), status, headers, "application/json")


def _current_url(request: Request) -> str:
    return f"{base_path.get()}{request.url.path}?{request.url.query}".removesuffix("?")


def _next_url(request: Request) -> str:
    wanted = request.query_params.get("next", "")
    return wanted if _OWN_PATH.fullmatch(wanted) else link("home")


async def _has_items(visitor: Visitor, tab: str) -> bool:
    """Return whether a tab's list shows the visitor anything, or may do so behind its first page."""
    try:
        shown = await VIEWS[tab].read(visitor, limit=1, **TAB_ARGUMENTS.get(tab, {}))
    except (ConfigError, PermissionDeniedError, *UNREADABLE):
        return False  # keys or rights are missing, or a row is damaged; the tab says so when it is opened
    listed = shown.agents if isinstance(shown, agents.Agents) else shown
    return isinstance(listed, Page) and bool(listed.items or listed.damaged or listed.is_partial)
