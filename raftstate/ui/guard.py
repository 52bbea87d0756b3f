"""Finds out who sends a request, and keeps other web sites from using a visitor's browser against the server.

On loopback the server gives its own rights to a request with the access token. A site could reach it by a
name of its own that it points at 127.0.0.1, so only local names are answered. And any site can make a browser
send a form, so a change needs a token that only our own pages can read.
"""

from __future__ import annotations

import hmac
import re
import secrets
import time
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftstate._util.address import is_loopback
from raftstate.errors import PermissionDeniedError, UnauthenticatedError
from raftstate.ui.formats import base_path
from raftstate.ui.logins import LOGIN_S, Visitor, Visitors

TOKEN_HEADER = "X-Page-Token"
APP_PATH = "/app"
_BASE_PATH = re.compile(r"(?:/[\w~-][\w.~-]*)+", re.ASCII)
_POLICY = (
    "default-src 'none'; script-src 'self'{0}; style-src 'self'{0}; img-src 'self'; connect-src 'self';"
    " font-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
}


class Fence:
    """Middleware that sets the headers of all answers. `local_only`: refuse other names in Host.

    A proxy that shows the web UI under a path names it in X-Forwarded-Prefix. A caller that lies there only
    breaks its own links.
    """

    def __init__(self, app: ASGIApp, *, local_only: bool) -> None:
        self._app = app
        self._local_only = local_only

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""

        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(_HEADERS)
                # The user's own pages may have their scripts and styles in them.
                inline = " 'unsafe-inline'" if is_app else ""
                headers["Content-Security-Policy"] = _POLICY.format(inline)
                headers.setdefault("Cache-Control", "no-cache" if "etag" in headers else "no-store")
                # Starlette adds a missing slash by a whole URL, with the scheme and host behind the proxy.
                if (url := urlsplit(headers.get("location", ""))).netloc:
                    headers["Location"] = f"{base_path.get()}{url.path}?{url.query}".removesuffix("?")
            await send(message)

        prefix = Headers(scope=scope).get("x-forwarded-prefix", "").rstrip("/")
        base_path.set(prefix if _BASE_PATH.fullmatch(prefix) else "")
        app = self._app
        is_app = scope["path"].startswith(f"{APP_PATH}/")
        if self._local_only and not _is_local(Headers(scope=scope).get("host", "")):
            app = PlainTextResponse(
                "This server answers only to localhost, 127.0.0.1 and [::1]. For other names, start it with"
                " --login.\n",
                421,
            )
        await app(scope, receive, with_headers)


def _is_local(host: str) -> bool:
    try:
        return "@" not in host and is_loopback(urlsplit(f"//{host}").hostname or "")
    except ValueError:
        return False


class Guard:
    """Finds out who sends a request.

    Args:
        visitors: all visitors of the server.
        port: keeps the cookies of two servers on one host apart.
        access_token: it gives the rights of this process; None: nobody gets those.
    """

    def __init__(self, visitors: Visitors, port: int, access_token: str | None) -> None:
        self._visitors = visitors
        self._access_token = access_token
        self._cookie = f"raftstate_ui_{port}"
        self._secret = secrets.token_bytes(32)

    async def visitor(self, request: Request) -> Visitor:
        """Return who sends a request. Raises as `Visitors.with_token`."""
        token = _bearer(request) or self._token_of_login(request)
        if token is None:
            raise UnauthenticatedError("log in, or send a token as `Authorization: Bearer TOKEN`")
        return await self._visitors.with_token(None if self.is_access_token(token) else token)

    @property
    def has_access_token(self) -> bool:
        """Whether the server lends its own rights at all."""
        return self._access_token is not None

    def is_access_token(self, token: str) -> bool:
        """Return whether a token gives the rights of this process."""
        return self._access_token is not None and _is_same(token, self._access_token)

    def is_logged_in(self, request: Request) -> bool:
        """Return whether a request has the cookie of a login."""
        return self._token_of_login(request) is not None

    def _token_of_login(self, request: Request) -> str | None:
        cookie = request.cookies.get(self._cookie, "")
        ends_at = cookie.partition(".")[0]
        if self._access_token is not None and _is_same(cookie, self._signed(ends_at, self._access_token)):
            return self._access_token if int(ends_at) > time.time() else None
        return self._visitors.token_of(cookie)

    def _signed(self, ends_at: str, access_token: str) -> str:
        """Return the cookie of a login with the access token. It is signed, so that it outlasts a restart."""
        signature = hmac.new(access_token.encode(), f"{self._cookie} {ends_at}".encode(), "sha256")
        return f"{ends_at}.{signature.hexdigest()}"

    def page_token(self, request: Request) -> str:
        """Return the token that this browser must send with a change."""
        return self._token_for(request.cookies.get(self._cookie, "") if self.is_logged_in(request) else "")

    def _token_for(self, login: str) -> str:
        return hmac.new(self._secret, login.encode(), "sha256").hexdigest()

    def check_change(self, request: Request, page_token: str) -> None:
        """Raise `PermissionDeniedError` unless one of our pages, or a program, sends this request."""
        if request.headers.get("sec-fetch-site", "same-origin") != "same-origin":
            raise PermissionDeniedError("another site has sent this request; nothing was done")
        if _bearer(request):
            return  # no browser adds this header by itself
        if not _is_same(page_token, self.page_token(request)):
            raise PermissionDeniedError(
                "the request lacks the token of its page, or that is out of date; nothing was done. Load the"
                f" page again. A program sends `page_token` of /api/me in the header {TOKEN_HEADER}",
                field="page_token",
            )

    def check_login(self, request: Request, page_token: str) -> None:
        """Check the login form as a change. After a link from another site, the browser asks for the
        form without its cookie, and sends the form with it.
        """
        is_anonymous = _is_same(page_token, self._token_for(""))
        self.check_change(request, self.page_token(request) if is_anonymous else page_token)

    async def log_in(self, request: Request, token: str, response: Response) -> None:
        """Give a browser the cookie of a new login. Raises as `Visitors.with_token`."""
        if self.is_access_token(token):
            secret = self._signed(str(int(time.time()) + LOGIN_S), token)
        else:
            secret = await self._visitors.log_in(token)
        self._visitors.log_out(request.cookies.get(self._cookie, ""))
        # A proxy says so. A caller that lies here only keeps its own cookie from being sent.
        outermost = request.headers.get("x-forwarded-proto", "").partition(",")[0].strip().lower()
        is_https = "https" in (request.url.scheme, outermost)
        path = base_path.get() or "/"
        response.set_cookie(
            self._cookie, secret, LOGIN_S, path=path, secure=is_https, httponly=True, samesite="strict"
        )

    def log_out(self, request: Request, response: Response) -> None:
        """End a browser's login."""
        self._visitors.log_out(request.cookies.get(self._cookie, ""))
        response.delete_cookie(self._cookie, base_path.get() or "/", httponly=True, samesite="strict")


def _is_same(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode(), secret.encode())


def _bearer(request: Request) -> str | None:
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        return None  # a proxy in front may have a login of its own
    if not token.strip():
        raise UnauthenticatedError("the header Authorization has no token behind Bearer")
    return token.strip()
