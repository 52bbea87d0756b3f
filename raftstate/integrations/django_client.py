"""The client that all back ends for Django share, from the setting

    RAFTSTATE = {"URL": "10.0.0.1:7001,10.0.0.2:7001", "TIMEOUT": 5, "TLS": "certs/app", "TOKEN": "..."}

The keys are the arguments of `raftstate.connect`. Each may be missing, and so may the setting. In place of
`URL`, `"DATABASE": "default"` puts the store into one of `DATABASES`, which must be a PostgreSQL.

Django's tests get a temporary store, or the one that `"TEST": {"URL": ...}` names with the same keys.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode
from weakref import WeakSet

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

import raftstate
from raftstate._util.logs import hiding_logger
from raftstate.client.api.base import MayLoseCommits
from raftstate.errors import ConfigError, InvalidArgumentError
from raftstate.integrations import django_test_store

_KEYS = ("URL", "TIMEOUT", "CLUSTER", "TLS", "TOKEN", "KEYS", "DATABASE")
_FOR_ANY_STORE = ("TIMEOUT", "KEYS")
_NOT_FOR_LIBPQ = (
    "assume_role",
    "client_encoding",
    "isolation_level",
    "pool",
    "prepare_threshold",
    "server_side_binding",
)
"""OPTIONS of a database that only Django or psycopg know."""
_clients: dict[tuple[Any, ...], raftstate.Client] = {}
_replaced: WeakSet[raftstate.Client] = WeakSet()
"""Clients that have seen lost commits. They stay open while they are in use, to report the loss."""
_connecting = threading.RLock()

log = hiding_logger("raftstate.client")


def _reset_lock_after_fork() -> None:
    """A thread that does not exist in a forked child may hold the lock there for ever."""
    global _connecting
    _connecting = threading.RLock()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_reset_lock_after_fork)


def client(url: str | None = None) -> raftstate.Client:
    """Return this process's client. Views may use it, too. It connects at its first call, so not before a
    server has forked its workers, and is closed when the process ends. If a PostgreSQL has lost commits that
    the client has seen, this logs an error and returns a new one.

    During Django's tests, a temporary store takes the place of each store in the site's settings.

    Args:
        url: another store than the one in the settings.

    Raises:
        ImproperlyConfigured: the setting RAFTSTATE is wrong.
    """
    options = _options(url)
    if "DATABASE" in options:
        options["URL"] = _url_of(options.pop("DATABASE"))
    key = tuple(str(options.get(name)) for name in _KEYS)
    found = _clients.get(key)
    return _connect(key, options) if found is None or _is_lost(found) else found


def open_transaction() -> Any:
    """Return Django's connection, if the store is in its database and it is in a transaction; else None."""
    alias = _options(None).get("DATABASE")
    if alias is None:
        return None
    connection = connections[alias]
    return connection if connection.in_atomic_block or not connection.get_autocommit() else None


def _options(url: str | None) -> dict[str, Any]:
    """Return the settings of the store that `client(url)` opens."""
    options = _checked(getattr(settings, "RAFTSTATE", {}), "RAFTSTATE", (*_KEYS, "TEST"))
    for_tests = _checked(options.pop("TEST", {}), "RAFTSTATE['TEST']", _KEYS)
    if url:
        options.pop("DATABASE", None)
        options["URL"] = url
    return _options_in_tests(options, for_tests) if django_test_store.is_test_run() else options


def _checked(given: object, name: str, keys: tuple[str, ...]) -> dict[str, Any]:
    if not isinstance(given, Mapping) or not given.keys() <= set(keys):
        got = list(given) if isinstance(given, Mapping) else type(given).__name__  # values may be secret
        raise ImproperlyConfigured(f"{name} must be a dict with some of {', '.join(keys)}; got {got}")
    alias = given.get("DATABASE")
    if alias is None:
        return {key: value for key, value in given.items() if key != "DATABASE"}
    if "URL" in given:
        raise ImproperlyConfigured(f"{name} takes either URL or DATABASE")
    if alias not in connections or connections[alias].vendor != "postgresql":
        raise ImproperlyConfigured(f"{name}['DATABASE'] must name a PostgreSQL in DATABASES; got {alias!r}")
    return dict(given)


def _options_in_tests(options: dict[str, Any], for_tests: dict[str, Any]) -> dict[str, Any]:
    """Replace a store of the site. Any other URL is one that a test has named."""
    url = options.get("URL")
    site_url, locations = django_test_store.site_urls()
    is_main = not url or url == site_url
    # Also if it stays unused: this tells the processes that a test starts that they belong to one.
    temporary = django_test_store.temporary_url("" if is_main else str(url), close)
    if not is_main and url not in locations:
        return options
    kept: dict[str, Any] = {name: options[name] for name in _FOR_ANY_STORE if name in options}
    if is_main and for_tests.get("URL"):
        return kept | for_tests
    if is_main:
        kept |= {name: for_tests[name] for name in _FOR_ANY_STORE if name in for_tests}
        chosen = (kept if "DATABASE" in for_tests else options) | for_tests
        alias = chosen.get("DATABASE")
        if alias is not None and django_test_store.is_test_database(connections[alias].settings_dict):
            return chosen
    return kept | {"URL": temporary}


def _url_of(alias: str) -> str:
    """Return the URL of a store in one of DATABASES. During tests, that is the test database."""
    _close_before_drop(connections[alias].creation)
    database = connections[alias].settings_dict
    given = database["OPTIONS"]
    options = {name: value for name, value in given.items() if isinstance(value, str | int | os.PathLike)}
    options = {name: value for name, value in options.items() if name not in _NOT_FOR_LIBPQ}
    if role := given.get("assume_role"):
        options["options"] = f"{options.get('options', '')} -c role={role}"
    options |= {name.lower(): database[name] for name in ("PASSWORD", "PORT") if database[name]}
    user, name = (quote(database[each] or "", safe="") for each in ("USER", "NAME"))
    address = f"{user}{'@' if user else ''}{quote(database['HOST'], safe=',')}/{name}"
    return f"postgresql://{address}?{urlencode(options, quote_via=quote)}"


def _close_before_drop(creation: Any) -> None:
    """Close the clients before Django drops its test database, which fails while anybody is connected.

    Django sends no signal for that.
    """
    if "destroy_test_db" not in vars(creation):
        destroy = creation.destroy_test_db

        def close_and_destroy(*arguments: Any, **named: Any) -> None:
            close()
            destroy(*arguments, **named)

        creation.destroy_test_db = close_and_destroy


def _is_lost(store: raftstate.Client) -> bool:
    transport = store._async._transport
    return isinstance(transport, MayLoseCommits) and transport.has_lost_commits()


def _connect(key: tuple[Any, ...], options: Mapping[str, Any]) -> raftstate.Client:
    with _connecting:
        if key in _clients and _is_lost(_clients[key]):
            lost = _clients.pop(key)
            _replaced.add(lost)
            log.error("%s has lost commits, as in a failover; connecting again", lost.endpoints[0])
        if key not in _clients:
            try:
                _clients[key] = raftstate.connect(**{name.lower(): value for name, value in options.items()})
            except (ConfigError, InvalidArgumentError) as error:
                raise ImproperlyConfigured(f"RAFTSTATE is wrong: {error}") from error
        return _clients[key]


def close() -> None:
    """Close all clients, as tests need to. The next call of `client` connects again."""
    with _connecting:
        while _clients:
            _clients.popitem()[1].close()
        for lost in list(_replaced):
            lost.close()
