"""Serves the app on a port until SIGINT or SIGTERM."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import uvicorn

from raftstate._connect import certificates_for
from raftstate._util.address import is_loopback, join_address
from raftstate._util.port_check import listen_error
from raftstate._util.tls import CERTIFICATE_FILE, KEY_FILE, Certificates, Renewable, opens_peer_port
from raftstate.admin.doctor.access import is_open
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.url import endpoints_of, parse_url
from raftstate.client.runtime.event_loops import run_for
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.ui import pages
from raftstate.ui.app import Site
from raftstate.ui.guard import Fence, Guard
from raftstate.ui.logins import Visitors

_GRACE_S = 3


class Settings(NamedTuple):
    """The options of `raftstate ui`."""

    url: str | None
    timeout_s: float
    host: str
    port: int
    login: bool
    https: Path | None
    insecure: bool
    app: Path | None

    @property
    def must_log_in(self) -> bool:
        """Whether nobody gets the rights of this process."""
        return self.login or not is_loopback(self.host)


def check(settings: Settings) -> None:
    """Raise an error if the settings are wrong, would admit unauthenticated callers, or would expose
    tokens.
    """
    if settings.app is not None and not settings.app.is_dir():
        raise ConfigError(f"--app takes a folder with your pages, and {settings.app} is none")
    if not (is_loopback(settings.host) or settings.https or settings.insecure):
        raise ConfigError(
            f"other machines can reach {settings.host or 'every address'}, and tokens would travel there in"
            " plain text. Give --https DIR, or --insecure if you trust the network"
        )
    if not settings.must_log_in:
        return
    if not engine_of(endpoints_of(settings.url)).has("users"):
        raise FailedPreconditionError(
            "this store has no users of raftstate, so nobody can log in. Leave out --host and --login"
        )
    if is_open(settings.url, settings.timeout_s, None):
        raise FailedPreconditionError(
            "this cluster is open, so nobody can log in, and everybody could change everything. Close it"
            " (raftstate user add NAME --role admin), or leave out --host and --login"
        )


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, site: Site, visitors: Visitors) -> None:
        super().__init__(config)
        self._site = site
        self._visitors = visitors

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        # Streams never end by themselves. And uvicorn raises the signal again as soon as this has returned.
        self._site.closing.set()
        await super().shutdown(sockets)
        await self._visitors.close()


def serve(settings: Settings, access_token: str | None, announce: Callable[[str], None]) -> None:
    """Serve until a signal comes. `announce` is called with the address as soon as the port is open.

    `access_token`: it gives the rights of this process; None if `settings.must_log_in`.
    """
    check(settings)
    with _listen(settings.host, settings.port) as listener:
        run_for(settings.url, _serve(settings, access_token, listener, announce))


async def _serve(
    settings: Settings, access_token: str | None, listener: socket.socket, announce: Callable[[str], None]
) -> None:
    port = listener.getsockname()[1]
    visitors = Visitors(settings.url, settings.timeout_s)
    site = Site(Guard(visitors, port, access_token), settings.app)
    config = uvicorn.Config(
        Fence(site, local_only=not settings.must_log_in),
        lifespan="off",
        ws="none",
        log_level="warning",
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=_GRACE_S,
    )
    config.load()
    if settings.https:
        config.ssl = _renewing_context(settings.https, settings.url)
    if access_token is not None:
        visitors.start()
    pages.prepare()
    announce(f"{'https' if settings.https else 'http'}://{join_address(settings.host, port)}/")
    await _Server(config, site, visitors).serve([listener])


def _renewing_context(folder: Path, url: str | None) -> ssl.SSLContext:
    """Return a context that gives each connection the folder's current certificate. Raises `ConfigError`."""
    tls = certificates_for(parse_url(url))
    of_cluster = Certificates(Path(tls).expanduser()) if tls else None
    files = folder / CERTIFICATE_FILE, folder / KEY_FILE
    contexts = Renewable(folder, lambda: files, partial(_load_context, *files, of_cluster))

    def use_current(connection: ssl.SSLSocket | ssl.SSLObject, *_: object) -> None:
        connection.context = contexts.now()

    first = contexts.now()
    first.sni_callback = use_current  # OpenSSL also calls it if the client names no host
    return first


def _load_context(certificate: Path, key: Path, of_cluster: Certificates | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key)
    except OSError as error:  # includes TLS errors
        raise ConfigError(
            f"can't use tls.crt and tls.key in {key.parent}: {error}. `raftstate certs issue NAME --host"
            " HOST --web` makes such a folder"
        ) from None
    if of_cluster is not None and opens_peer_port(certificate, key, of_cluster.now().ca):
        raise ConfigError(
            f"the nodes take {certificate} for a node's certificate, so its key gives every right. Issue one"
            " with `raftstate certs issue NAME --host HOST --web`"
        )
    return context


def _listen(host: str, port: int) -> socket.socket:
    try:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(address, family=family)
    except OSError as error:
        raise listen_error(join_address(host, port), error, "--host or --port") from None
    # asyncio does this only for sockets that it has made. Without it, each answer waits 40 ms for an ACK.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener
