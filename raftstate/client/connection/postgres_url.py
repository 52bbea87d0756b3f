"""Parses URLs of PostgreSQL. No message repeats a part of one that may be a password."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_plus

from raftstate._util.address import NAMED_SECRET
from raftstate.client.connection.engine import POSTGRES
from raftstate.errors import ConfigError

SCHEME = re.compile(r"postgres(ql)?(\+\w+)?://", re.IGNORECASE)
"""libpq's two schemes, also with a driver as SQLAlchemy writes it."""
SCHEMA_DEFAULT = "raftstate"

_FORM = "postgresql://[user[:password]@]host[:port][,host...]/database[?schema=NAME&sslmode=...]"
_HOSTS = re.compile(r"((\[[0-9a-fA-F:.%\w]+\]|[^:,\[\]]*)(:\d+)?(,|$))+")
_HOST_AND_PORT = re.compile(r"(?:\[(.+)\]|([^:,/]+)):(\d+)")
_ASYNCPG_NAMES = {"ssl": "sslmode", "timeout": "connect_timeout", "database": "dbname"}
_SSL_FLAGS = {"true": "require", "false": "disable"}
_DRIVER_OPTIONS = ("async_fallback", "prepared_statement_cache_size", "statement_cache_size")
"""Options of SQLAlchemy and asyncpg that mean nothing here."""


@dataclass(frozen=True)
class PostgresUrl:
    """The parts of a URL.

    Attributes:
        server: the URL without its password and its options.
        schema: the schema that holds the store.
        poll_s: how often watches look for changes; None: they listen, if they can.
        cluster: the store's id, as it was given; empty: any.
        options: for libpq, including the password.
        reconnects: whether the client goes on after lost commits.
    """

    server: str
    schema: str
    poll_s: float | None
    cluster: str
    options: dict[str, str] = field(repr=False)
    reconnects: bool = False

    @property
    def endpoint(self) -> str:
        """The store's name in messages."""
        return self.server if self.schema == SCHEMA_DEFAULT else f"{self.server}?schema={self.schema}"


def parse_postgres_url(url: str, source: str) -> PostgresUrl:
    """Parse a URL that begins with `SCHEME`. `source`: its name in messages. Raises `ConfigError`."""
    location, _, query = url.partition("://")[2].partition("?")
    authority, slash, database = location.partition("/")
    login, _, hosts = authority.rpartition("@")
    user, has_password, password = login.partition(":")
    pairs = [part.partition("=") for part in query.split("&") if part]
    # With a bare / or ? in a password, a part of it would pass for the host or the database, and be shown.
    has_cut_password = "@" in database or (
        ":" in hosts and not login and "@" in re.sub("(^|&)(user|password)=[^&]*", "", query)
    )
    is_garbled = not all(re.fullmatch("[a-z_]+", name) and equals for name, equals, _ in pairs)
    # After a wrong separator, a password would pass for a part of another value.
    shown = [hosts, database, *(value for name, _, value in pairs if not name.endswith("password"))]
    is_garbled = is_garbled or any(map(NAMED_SECRET.search, shown))
    if has_cut_password or is_garbled or "\0" in unquote(url) or not _HOSTS.fullmatch(hosts):
        raise ConfigError(
            f"{source} is not {_FORM}. In a password, write / as %2F, ? as %3F, & as %26 and % as %25",
            field="url",
        )
    options = _libpq_options(pairs, has_driver="+" in url.partition("://")[0])
    if has_password:
        options["password"] = unquote(password)
    schema = options.pop("schema", SCHEMA_DEFAULT)
    poll = options.pop("poll", None)
    check_schema(schema, source)
    lost_commits = options.pop("lost_commits", "fail")
    if lost_commits not in ("fail", "reconnect"):
        raise ConfigError(f"{source}: lost_commits must be fail or reconnect", field="url")
    if poll is not None and not (re.fullmatch(r"\d*\.?\d+", poll) and 0 < float(poll) <= 10):
        raise ConfigError(f"{source}: poll must be a number of seconds above 0 and at most 10", field="url")
    server = POSTGRES.scheme + (f"{user.replace('@', '%40')}@" if user else "") + hosts + slash + database
    poll_s = float(poll) if poll else None
    cluster = options.pop("cluster", "")
    return PostgresUrl(server, schema, poll_s, cluster, options, lost_commits == "reconnect")


def check_schema(name: str, source: str) -> None:
    """Raise `ConfigError` unless a schema's name is safe to put into SQL."""
    if not re.fullmatch("[a-z_][a-z0-9_]{0,62}", name):
        raise ConfigError(f"{source}: a schema's name has up to 63 small letters, digits and _", field="url")


def _libpq_options(pairs: list[tuple[str, str, str]], *, has_driver: bool) -> dict[str, str]:
    """Return a query's options, with the spellings of SQLAlchemy and asyncpg translated."""
    options: dict[str, str] = {}
    hosts = []
    for name, _, encoded in pairs:
        # SQLAlchemy writes a space as +, which libpq takes literally.
        has_spaces = re.search(r"-c\+|\+-", encoded) if name == "options" else has_driver
        value = unquote_plus(encoded) if has_spaces and not name.endswith("password") else unquote(encoded)
        if name == "ssl":
            value = _SSL_FLAGS.get(value.lower(), value)
        if name == "host":
            match = _HOST_AND_PORT.fullmatch(value)
            hosts.append((match[1] or match[2], match[3]) if match else (value, ""))
        elif name in _ASYNCPG_NAMES:
            options.setdefault(_ASYNCPG_NAMES[name], value)
        elif name not in _DRIVER_OPTIONS:
            options[name] = value
    if hosts:
        options["host"] = ",".join(host for host, _ in hosts)
    if any(port for _, port in hosts):
        options["port"] = ",".join(port or options.get("port", "") for _, port in hosts)
    return options
