"""mcp: serve a memory by the Model Context Protocol."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from typing import Annotated

from raftstate._connect import connect_async
from raftstate._util.address import is_loopback, join_address
from raftstate._util.port_check import listen_error
from raftstate.cli._shared.common import interrupted_once
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.private import access_token
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.memory import (
    EmbedOption,
    EmbedQueryOption,
    FusionOption,
    HybridOption,
    KeepOption,
    NeighborsOption,
    embed_function,
)
from raftstate.client.connection.token import FILE_VARIABLE, TOKEN_VARIABLE
from raftstate.client.runtime.event_loops import run_for
from raftstate.errors import ConfigError, InvalidArgumentError

_HOST = "127.0.0.1"
_PORT = 8765


def mcp(
    options: ClusterOptions,
    owner: Annotated[
        str | None, Option(show_default="the name of the token's user; without users: default")
    ] = None,
    http: bool = False,
    host: Annotated[str | None, Option(show_default=_HOST)] = None,
    port: Annotated[int | None, Option(min=0, max=65_535, show_default=str(_PORT))] = None,
    insecure: bool = False,
    embed: EmbedOption = None,
    embed_query: EmbedQueryOption = None,
    keep: KeepOption = None,
    hybrid: HybridOption = False,
    fusion: FusionOption = "fixed",
    neighbors: NeighborsOption = False,
) -> None:
    """Serve a journal and a memory by the Model Context Protocol, on stdin and stdout or over HTTP.

    The tools are remember, recall, recent, read, decide, outcome and forget. This needs the extra `fastmcp`.

    Over HTTP, a cluster with users requires each caller's own token as a bearer token. The call runs with
    that user's rights. A store without users is served on loopback only, to callers with the access token
    from a private file, which the command names.

    Args:
        owner: The owner whose memories are served.
        http: Serve over HTTP, and print the URL.
        host: The address to listen on, with --http.
        port: The port to listen on, with --http; 0: a free one.
        insecure: Listen beyond loopback, although tokens and memories travel there in plain text.
    """
    if not http and (host is not None or port is not None or insecure or options.json):
        raise InvalidArgumentError(
            "--host, --port, --insecure and --json go with --http; add that", field="http"
        )
    if find_spec("fastmcp") is None:
        raise ConfigError(
            "raftstate mcp needs the extra `fastmcp`: run `pip install '.[fastmcp]'` in a clone of"
            " raftstate's repository, or `pip install 'raftstate[fastmcp] @ git+URL'` with its URL"
        )
    from raftstate.integrations.mcp.server import Service

    if http:  # callers must never get the rights of the user who started the server
        os.environ.pop(TOKEN_VARIABLE, None)
        os.environ.pop(FILE_VARIABLE, None)
    connect = partial(connect_async, options.url, timeout=options.timeout)

    async def serve() -> None:
        async with connect() as client:
            with _stdout_to_stderr():
                service = Service(
                    client,
                    connect,
                    owner,
                    embed_function(embed),
                    keep,
                    embed_query=embed_function(embed_query),
                    hybrid=hybrid,
                    fusion=fusion,
                    neighbors=neighbors,
                )
            if not http:
                try:
                    return await service.serve_stdio()  # it diverts stdout itself
                finally:
                    os.dup2(2, 1)  # for buffers and exit handlers
            name = host or _HOST
            wants_tokens = await service.wants_tokens()
            _check_exposure(name, wants_tokens, insecure)
            access = None if wants_tokens else access_token("mcp")
            with _listener(name, _PORT if port is None else port) as listener:
                url = f"http://{join_address(name, listener.getsockname()[1])}/mcp"
                needs = "a token of the cluster" if access is None else f"the bearer token in {access.file}"
                fields = {"url": url, "tokens": wants_tokens, "token_file": access and str(access.file)}
                options.report(fields, f"serving {url}; callers need {needs}")
                token = None if access is None else access.text
                return await service.serve_http(listener, token, is_local=is_loopback(name))

    if http:
        with suppress(KeyboardInterrupt), interrupted_once():
            run_for(options.url, serve())
    else:
        # A tidy end would wait for the thread that reads stdin. All that was answered is on disk anyway.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        run_for(options.url, serve())


@contextmanager
def _stdout_to_stderr() -> Iterator[None]:
    """Redirect stdout. Libraries may print as they load, and an MCP client hangs up on such a line."""
    stdout = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        sys.stdout.flush()
        os.dup2(stdout, 1)
        os.close(stdout)


def _check_exposure(host: str, wants_tokens: bool, insecure: bool) -> None:
    if is_loopback(host):
        return
    if not wants_tokens:
        raise ConfigError(
            f"this store has no users, so everybody who reaches {host} could read and change the memories."
            " Leave out --host, or use a cluster with users (`raftstate user add --help`)",
            field="host",
        )
    if not insecure:
        raise ConfigError(
            f"other machines can reach {host}, and tokens and memories would travel there in plain text. Stay"
            " on loopback behind a proxy with TLS, or give --insecure if you trust the network",
            field="host",
        )


def _listener(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise listen_error(join_address(host, port), error, "--host or --port") from error
