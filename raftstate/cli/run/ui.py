"""ui: the web UI."""

from __future__ import annotations

from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated
from urllib.parse import urlencode

from raftstate.admin.looking import require_store_of_others
from raftstate.cli._shared.common import interrupted_once
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.private import access_token, make_stdout_private
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.errors import FailedPreconditionError

_PACKAGES = ("jinja2", "starlette", "uvicorn")
_Folder = Annotated[Path | None, Option(metavar="DIR")]


def ui(
    options: ClusterOptions,
    port: Annotated[int, Option(min=0, max=65_535)] = 8080,
    host: str = "127.0.0.1",
    login: bool = False,
    https: _Folder = None,
    insecure: bool = False,
    app: _Folder = None,
) -> None:
    """Serve the web UI and its JSON API, which show the cluster and its work, until SIGINT or SIGTERM.

    On loopback, this prints a link that logs in with the rights of this command. Its access token is kept in
    a private file, which the command names. Elsewhere, everybody logs in with a token of their own.

    A user's token stays in the server's memory; the browser gets an HttpOnly, SameSite=Strict cookie. Every
    change takes a POST with a CSRF token. The content security policy allows only the server's own scripts
    and styles, except below /app/.

    A proxy with TLS must send `X-Forwarded-Proto: https`. To serve the web UI under a path such as /ops, it
    removes that path from each request, and sends `X-Forwarded-Prefix: /ops`.

    Args:
        port: The port to listen on; 0: any free one.
        host: The address to listen on. Unless it is loopback, the cluster must have users.
        login: Require a user's token on loopback, too, and accept any host name. Use it behind a proxy.
        https: A folder with tls.crt and tls.key, as `raftstate certs issue` makes it. New files need no
            restart.
        insecure: Serve other machines without --https.
        app: A folder with pages of your own. They are served below /app/, and may use the JSON API.
    """
    if missing := [name for name in _PACKAGES if find_spec(name) is None]:
        raise FailedPreconditionError(
            f"the web UI needs raftstate's extra `ui`, which is missing: pip install {' '.join(missing)}"
        )
    from raftstate.ui.server import Settings, serve

    require_store_of_others(options.url)
    settings = Settings(options.url, options.timeout, host, port, login, https, insecure, app)
    access = None if settings.must_log_in else access_token("ui")

    def announce(address: str) -> None:
        if access is None:
            options.report({"url": address}, f"open {address} in a browser; interrupt to stop")
            return
        make_stdout_private()
        link = f"{address}login?{urlencode({'token': access.text})}"
        options.report(
            {"url": address, "link": link, "token_file": str(access.file)},
            [
                f"open {link} in a browser; interrupt to stop",
                f"programs send the bearer token in {access.file}",
            ],
        )

    with suppress(KeyboardInterrupt), interrupted_once():
        serve(settings, None if access is None else access.text, announce)
