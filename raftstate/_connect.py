"""Creates clients from URLs: it chooses their transport, and the thread of a sync client.

Only this module knows that the store may be a cluster, a node within this process, an etcd, a PostgreSQL or a
SQLite file. The client just gets a transport. Each engine is imported when a URL asks for it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal

from raftstate._util.tls import TLS_VARIABLE, Certificates
from raftstate.client.async_client import AsyncClient
from raftstate.client.connection.connections import to_nodes
from raftstate.client.connection.engine import EMBEDDED, ETCD, SQLITE, Engine, engine_of
from raftstate.client.connection.token import NO_TOKEN, Token, token_from
from raftstate.client.connection.transport import Transport
from raftstate.client.connection.url import StoreUrl, parse_url
from raftstate.client.sync_client import Client
from raftstate.encryption.keyring import KEYS_FILE_VARIABLE, KEYS_VARIABLE, Keyring
from raftstate.errors import InvalidArgumentError
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT


def connect(
    url: str | None = None,
    *,
    timeout: float | timedelta = TIMEOUT_S_DEFAULT,
    cluster: str | int | None = None,
    tls: str | os.PathLike[str] | None = None,
    token: str | None = None,
    keys: Keyring | Literal[False] | None = None,
) -> Client:
    """Return a thread-safe client of the cluster at `url`. Nothing is sent before the first call.

    Arguments and errors are those of `connect_async`. `timeout` is the default for all calls, in seconds. An
    embedded store is opened at once, so this also raises if its folder can't be used.
    """
    parsed = parse_url(url, cluster)
    make_async = _client_factory(keys)
    open_store = None
    if engine_of(parsed.endpoints) is EMBEDDED:
        from raftstate.engines.embedded import open_node

        open_store = partial(open_node, parsed.endpoints[0], keys or None)
    client = Client(
        parsed.endpoints,
        timeout=timeout,
        cluster_id=parsed.cluster_id,
        transport=_transport(parsed, tls, token, keys or None),
        open_store=open_store,
        make_async=make_async,
    )
    client._async._token = _token_for(engine_of(parsed.endpoints), token)
    client._async._connect_again = _reconnector(url, parsed, timeout, cluster, tls, token, keys)
    return client


def connect_async(
    url: str | None = None,
    *,
    timeout: float | timedelta = TIMEOUT_S_DEFAULT,
    cluster: str | int | None = None,
    tls: str | os.PathLike[str] | None = None,
    token: str | None = None,
    keys: Keyring | Literal[False] | None = None,
) -> AsyncClient:
    """Return a client of the cluster at `url`. Nothing is sent before the first call.

    Several processes may share an embedded store's folder. These are the rare cases:

    - The host is the process that runs the folder's node, and the others are its guests. If the host stands
      still, in a debugger or in a call that keeps the GIL, it stays the host. Guests wait until their
      timeout, and the error names its pid.
    - The folder is not there. A program, or a command that writes, begins a store. A command that only reads
      shows an empty one, and makes nothing. `backup`, `export` and `doctor` fail.
    - The folder is deleted. Its clients get errors, and a new `connect` starts afresh.
    - Root opens it. Files that root makes belong to the folder's owner.
    - The environment has a server's settings. Addresses and members that don't fit the folder are ignored.
    - It is opened inside and outside a VM. If the first side is killed or paused, the second waits 5 s,
      copies the data files, and takes over.
    - The URL ends in `?listen=HOST:PORT`. The process becomes the host, and opens that port. If it dies, a
      guest without the port may take over. For a port that stays open, run `raftstate serve`.
    - The host was killed. `data/socket` stays until the next host replaces it. `shutil.copytree` can't copy a
      socket, so pass `ignore=shutil.ignore_patterns("socket")`.

    A PostgreSQL URL may use the spellings of SQLAlchemy and asyncpg: `postgresql+asyncpg://`,
    `?host=db1:5432&host=db2:5432` and `?ssl=require`. libpq's options, variables and files win over
    raftstate's defaults, such as `connect_timeout=3`. Only the URL can change
    `target_session_attrs=read-write`.

    Args:
        url: `[raftstate://]host:port[,host:port...][?cluster=ID&tls=PATH]`. One reachable node is enough;
            list several, so that one may be down. `embedded:DIR` runs a node within this process.
            `sqlite:///FILE` keeps the store in a SQLite file; an absolute path makes that four slashes.
            `etcd://host:port[,host:port...]` uses an etcd. `postgresql://user@host/database` uses a
            PostgreSQL, and needs the extra `postgres`. None: the environment variable RAFTSTATE_URL, or
            else 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003.
        timeout: the default timeout of all calls, in seconds. While a call is queued behind other calls of
            this client, its timeout restarts whenever the cluster answers one of them. A `timeout` that you
            pass to a single call never restarts.
        cluster: the cluster's id, as `raftstate status` shows it. Nodes of other clusters are ignored. None:
            the id in the URL, or else the id of the cluster that the client finds at the addresses. Calls
            raise `WrongClusterError` if it finds several. A client never changes to another cluster.
        tls: the certificates, for a cluster that uses TLS: a folder with `ca.crt`, `tls.crt` and `tls.key`,
            as `raftstate certs issue` makes it. If the nodes don't require client certificates, the CA's file
            is enough. None: the path in the URL, or else the environment variable RAFTSTATE_TLS, or else no
            TLS. "": no TLS.
        token: your user's token, for a cluster with users. None: the token in the environment variable
            RAFTSTATE_TOKEN, or in the file that RAFTSTATE_TOKEN_FILE names, or no token.
        keys: the master keys, for a store with encrypted values; see `raftstate.Keyring`. An empty store is
            encrypted from its first use. None: the keys in RAFTSTATE_KEYS, or in the file that
            RAFTSTATE_KEYS_FILE names, or no keys. False: read and write values as they are stored, as a
            backup does.

    Raises:
        ConfigError: the URL or RAFTSTATE_MAX_CLOCK_OFFSET is malformed, or a certificate, key or token file
            can't be used.
        InvalidArgumentError: the URL is not a str; the timeout is not above 0 and at most a day; `cluster` is
            not an id, or contradicts the URL; the token is malformed; or this kind of store takes no
            `cluster`, `tls` or `token`.
    """
    parsed = parse_url(url, cluster)
    client = _client_factory(keys)(
        parsed.endpoints,
        timeout=timeout,
        cluster_id=parsed.cluster_id,
        transport=_transport(parsed, tls, token, keys or None),
    )
    client._token = _token_for(engine_of(parsed.endpoints), token)
    client._connect_again = _reconnector(url, parsed, timeout, cluster, tls, token, keys)
    return client


def _reconnector(
    url: str | None, parsed: StoreUrl, *options: object
) -> Callable[[bool], Client | AsyncClient]:
    """Return a factory for clients like this one. It uses absolute paths, because the program may chdir."""
    named = dict(zip(("timeout", "cluster", "tls", "token", "keys"), options, strict=True))
    has_path = parsed.sqlite or engine_of(parsed.endpoints) is EMBEDDED
    return _Reconnector(parsed.endpoints[0] if has_path else url, named)


class _Reconnector:
    """Connects again. Unlike a `partial`, it shows no token in a traceback's variables."""

    def __init__(self, url: str | None, options: dict[str, Any]) -> None:
        self._url = url
        self._options = options

    def __call__(self, is_async: bool) -> Client | AsyncClient:
        return (connect_async if is_async else connect)(self._url, **self._options)


def _client_factory(keys: Keyring | Literal[False] | None) -> Callable[..., AsyncClient]:
    """Return the factory of an `AsyncClient` with these keys. Raises the errors of `connect_async`."""
    if keys is False:
        return _raw_client
    if keys is None and not (os.environ.get(KEYS_VARIABLE, "").strip() or os.environ.get(KEYS_FILE_VARIABLE)):
        return AsyncClient
    from raftstate.encryption.client import EncryptingClient

    if keys is not None and not isinstance(keys, Keyring):
        raise InvalidArgumentError(
            f"keys must be a raftstate.Keyring, such as Keyring.from_file(path); got {type(keys).__name__}",
            field="keys",
        )
    return partial(EncryptingClient, keyring=keys or Keyring.from_env())


def _raw_client(endpoints: tuple[str, ...], **arguments: Any) -> AsyncClient:
    client = AsyncClient(endpoints, **arguments)
    client._is_raw = True
    return client


def certificates_for(parsed: StoreUrl) -> str:
    """Return the path of the certificates from the URL, or else from the environment; empty: no TLS."""
    return parsed.tls or os.environ.get(TLS_VARIABLE, "")


def _token_for(engine: Engine, given: str | None) -> Token:
    """Return the token for a store, if it has users."""
    if engine.has("users"):
        return token_from(given)
    if given is not None:
        what = (
            f"{engine.name} belongs to its program"
            if engine in (EMBEDDED, SQLITE)
            else f"{engine.name} has users of its own"
        )
        raise InvalidArgumentError(f"{what}; leave out token=", field="token")
    return NO_TOKEN


def _transport(
    parsed: StoreUrl, tls: str | os.PathLike[str] | None, given_token: str | None, keys: Keyring | None
) -> Callable[[], Transport]:
    """Return a function that makes the transport to a store. Raises the errors of `connect_async`."""
    engine = engine_of(parsed.endpoints)
    token = _token_for(engine, given_token)
    if engine is EMBEDDED:
        if tls:
            raise InvalidArgumentError(
                "a store in a directory is reached without TLS; leave out tls=", field="tls"
            )
        from raftstate.engines.embedded import EmbeddedTransport

        return partial(EmbeddedTransport, parsed.endpoints[0], keys)
    if engine is SQLITE:
        if tls:
            raise InvalidArgumentError("a SQLite file is reached without TLS; leave out tls=", field="tls")
        from raftstate.engines.sqlite import SqliteStore

        return SqliteStore(parsed.sqlite)
    if parsed.postgres is not None:
        if tls:
            raise InvalidArgumentError(
                "a PostgreSQL takes sslmode= and sslrootcert= in its URL; leave out tls=", field="tls"
            )
        from raftstate.engines.postgres import PostgresStore

        return PostgresStore(parsed.postgres)
    if tls is None:
        tls = certificates_for(parsed)
    certificates = Certificates(Path(tls).expanduser().absolute()) if tls else None
    if engine is ETCD:
        from raftstate.engines.etcd import EtcdStore

        return EtcdStore(certificates)
    # Load gRPC now. In the first call, that would stall the event loop, and count towards the timeout.
    import raftstate.client.connection.channels  # noqa: F401

    return partial(to_nodes, certificates, token)
