"""Parses URLs of clusters.

Either `[raftstate://]host:port[,host:port...][?cluster=ID&tls=PATH]`, or `embedded:DIR[?listen=HOST:PORT]`,
or `etcd://host:port[,host:port...][?cluster=ID&tls=PATH]`, or `sqlite:///FILE`. For `postgresql://`, see
`postgres_url`.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from raftstate._util.address import NAMED_SECRET, split_address
from raftstate.client.connection import postgres_url
from raftstate.client.connection.engine import EMBEDDED, ETCD, SQLITE
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.config.platforms import require_node_platform
from raftstate.errors import ConfigError, InvalidArgumentError

ENVIRONMENT_VARIABLE = "RAFTSTATE_URL"
URL_DEFAULT = "raftstate://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
"""The nodes of `raftstate dev`."""

_SCHEME = "raftstate://"
_FORM = (
    "a URL is [raftstate://]host:port[,host:port...][?cluster=ID], for example"
    " raftstate://127.0.0.1:7001,127.0.0.1:7002, or embedded:DIR, for example embedded:./state, or"
    " etcd://host:port[,host:port...], or postgresql://user@host/database, or sqlite:///FILE"
)
SQLITE_SCHEME = re.compile(r"sqlite(\+\w+)?:(?=/)", re.IGNORECASE)
"""As in SQLAlchemy, perhaps with a driver. `sqlite:7001` is a host and a port."""

_CLUSTER_ID_END = 1 << 63
_ETCD_ID_END = 1 << 64
_HEXADECIMAL = re.compile(r"0[xX][0-9a-fA-F]{1,16}|[0-9a-fA-F]{16}")
"""The form of `raftstate status`, and that of nodes' messages."""
_DECIMAL = re.compile(r"[0-9]{1,15}|[0-9]{17,19}")
"""The form of node.toml. 16 digits count as hexadecimal."""
_TOKEN = re.compile(r"raftstate_[A-Za-z0-9_-]{20}", re.IGNORECASE)
_CLUSTER_FORM = "a cluster's id is 16 hexadecimal digits, as `raftstate status` shows it"


class StoreUrl(NamedTuple):
    """The contents of a URL: the nodes' host:port addresses and their cluster's id; 0: any cluster.

    `tls`: the path of the certificates; empty: not in the URL. `postgres`: all parts of a PostgreSQL's URL.
    `sqlite`: the absolute path of a SQLite file.
    """

    endpoints: tuple[str, ...]
    cluster_id: int
    tls: str = ""
    postgres: PostgresUrl | None = None
    sqlite: str = ""


def parse_url(url: str | None, cluster: str | int | None = None) -> StoreUrl:
    """Parse a URL: return its endpoints in order, without duplicates, and the cluster's id.

    An embedded node has one endpoint with an absolute path: `embedded:/path`. An etcd's endpoints begin with
    `etcd://`. A PostgreSQL has one endpoint: its URL without the password.

    Args:
        url: None: the environment variable RAFTSTATE_URL, or else the three nodes of `raftstate dev`.
        cluster: the cluster's id, if it is not in the URL.

    Raises:
        ConfigError: the URL is malformed; the message says how.
        InvalidArgumentError: an argument has the wrong type, or `cluster` is not an id or contradicts the
            URL.
    """
    source = "URL"
    if url is not None and not isinstance(url, str):
        raise InvalidArgumentError(f"the URL must be a str, got {type(url).__name__}; {_FORM}", field="url")
    if url is None:
        url = os.environ.get(ENVIRONMENT_VARIABLE) or URL_DEFAULT
        source = f"URL (from the environment variable {ENVIRONMENT_VARIABLE})"
    is_etcd = url[: len(ETCD.scheme)].lower() == ETCD.scheme
    id_end = _ETCD_ID_END if is_etcd else _CLUSTER_ID_END
    given_id = 0 if cluster is None else _cluster_id(cluster, id_end)
    if postgres_url.SCHEME.match(url):
        return _postgres_store_url(postgres_url.parse_postgres_url(url, source), given_id, source)
    if SQLITE_SCHEME.match(url):
        path = _sqlite_path(url, source)
        return StoreUrl((SQLITE.scheme + path,), given_id, sqlite=path)
    _refuse_secret(url, source)
    if url.startswith(EMBEDDED.scheme):
        require_node_platform("a store in a folder (embedded:)")
        if given_id:
            raise InvalidArgumentError(
                f"{source} {url!r} names a store by its directory; leave out cluster=", field="cluster"
            )
        return StoreUrl((_embedded_endpoint(url, source),), 0)
    scheme = ETCD.scheme if is_etcd else _SCHEME
    rest = url[len(scheme) :] if url[: len(scheme)].lower() == scheme else url
    if "://" in rest:
        raise ConfigError(f"{source} {url!r} has an unknown scheme; {_FORM}", field="url")
    addresses, has_query, query = rest.partition("?")
    endpoints = [part.strip() for part in addresses.removesuffix("/").split(",")]
    try:
        for endpoint in endpoints:
            split_address(endpoint)
        url_id, tls = _parse_query(query, id_end) if has_query else (0, "")
    except (ConfigError, InvalidArgumentError) as error:
        raise ConfigError(f"{source} {url!r}: {error.message}; {_FORM}", field="url") from None
    if is_etcd:
        endpoints = [ETCD.scheme + endpoint for endpoint in endpoints]
    if url_id and given_id not in (0, url_id):
        raise InvalidArgumentError(
            f"{source} {url!r} names another cluster than cluster={cluster!r}; give one of them",
            field="cluster",
        )
    return StoreUrl(tuple(dict.fromkeys(endpoints)), url_id or given_id, tls)


def _postgres_store_url(url: PostgresUrl, given_id: int, source: str) -> StoreUrl:
    url_id = _cluster_id(url.cluster, _CLUSTER_ID_END) if url.cluster else 0
    if url_id and given_id not in (0, url_id):
        raise InvalidArgumentError(
            f"{source} names another store than cluster= does; give one of them", field="cluster"
        )
    return StoreUrl((url.endpoint,), url_id or given_id, postgres=url)


def _sqlite_path(url: str, source: str) -> str:
    before, _, path = url.partition(":")[2].partition("///")
    if before or path in ("", ":memory:") or "?" in path or "\0" in path:
        _refuse_secret(url, source)
        raise ConfigError(
            f"{source} {url!r} must name a file, without options: sqlite:///state.db in the working"
            " directory, sqlite:////var/lib/state.db, or sqlite:///C:/data/state.db",
            field="url",
        )
    return _store_path(path, url, source)


def _store_path(name: str, url: str, source: str) -> str:
    """Return the absolute path of a store's file or folder.

    A space or a carriage return at the end of a URL is easy to miss, and would begin a new, empty store.
    """
    path = os.path.realpath(os.path.expanduser(name))
    if url[-1].isspace() and not os.path.exists(path):
        raise ConfigError(
            f"{source} {url!r} ends in {url[-1]!r}, and there is no store with that name; remove it. If the"
            " URL comes from a file, check its line ends",
            field="url",
        )
    return path


def _refuse_secret(url: str, source: str) -> None:
    """Raise `ConfigError` for a URL that seems to hold a token, without repeating it."""
    if url.startswith(EMBEDDED.scheme):
        url = url.partition("?")[2]  # a folder may have any name
    if "@" in url or NAMED_SECRET.search(url) or _TOKEN.search(url):
        raise ConfigError(
            f"{source} holds a token or password; URLs end up in logs, so leave it out, and give it by"
            " RAFTSTATE_TOKEN, RAFTSTATE_TOKEN_FILE or connect(token=...). For PostgreSQL, write"
            " postgresql://user@host/database, and set PGPASSWORD. For etcd, set RAFTSTATE_ETCD_USER and"
            " RAFTSTATE_ETCD_PASSWORD",
            field="url",
        )


def folder_of(endpoint: str) -> tuple[Path, str | None]:
    """Return the folder in an embedded store's endpoint, and the address to listen at, if any."""
    directory, _, query = endpoint.removeprefix(EMBEDDED.scheme).partition("?")
    return Path(directory), query.removeprefix("listen=") or None


def endpoints_of(url: str | None) -> tuple[str, ...]:
    """Return only the endpoints of a URL. Raises the errors of `parse_url`."""
    return parse_url(url).endpoints


def _parse_query(query: str, end: int) -> tuple[int, str]:
    """Return the cluster's id (0: none) and the path of the certificates (empty: none)."""
    cluster_id = 0
    tls = ""
    for part in query.split("&"):
        name, _, value = part.partition("=")
        if name == "cluster":
            cluster_id = _cluster_id(value, end)
        elif name == "tls" and value:
            tls = unquote(value)
        else:
            raise ConfigError(f"{part!r} is neither cluster=ID nor tls=PATH")
    return cluster_id, tls


def _cluster_id(cluster: str | int, end: int) -> int:
    """Convert a cluster's id, given as a number or as raftstate writes it. It must be below `end`."""
    number = 0
    if isinstance(cluster, int) and not isinstance(cluster, bool):
        number = cluster
    elif isinstance(cluster, str) and _HEXADECIMAL.fullmatch(cluster):
        number = int(cluster, 16)
    elif isinstance(cluster, str) and _DECIMAL.fullmatch(cluster):
        number = int(cluster)
    if not 0 < number < end:
        raise InvalidArgumentError(
            f"{cluster!r:.80} is not the id of a cluster; {_CLUSTER_FORM}", field="cluster"
        )
    return number


def _embedded_endpoint(url: str, source: str) -> str:
    directory, has_query, query = url.removeprefix(EMBEDDED.scheme).partition("?")
    name, _, listen = query.partition("=")
    if any(part.startswith("cluster=") for part in query.split("&")):
        raise ConfigError(f"{source} {url!r} names a store by its directory; leave out cluster=", field="url")
    if not directory or "\0" in url or directory.startswith("//") or (has_query and name != "listen"):
        raise ConfigError(
            f"{source} {url!r} is not embedded:DIR or embedded:DIR?listen=HOST:PORT, for example"
            " embedded:./state",
            field="url",
        )
    if has_query:
        try:
            split_address(listen)
        except ConfigError as error:
            raise ConfigError(f"{source} {url!r}: {error.message}", field="url") from None
    path = _store_path(directory, url, source)
    return EMBEDDED.scheme + path + (f"?listen={listen}" if has_query else "")
