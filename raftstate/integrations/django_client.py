"""The client that all back ends for Django share, from the setting

    RAFTSTATE = {"URL": "10.0.0.1:7001,10.0.0.2:7001", "TIMEOUT": 5, "TLS": "certs/app", "TOKEN": "..."}

The keys are the arguments of `raftstate.connect`. Each may be missing, and so may the setting.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

import raftstate
from raftstate.errors import ConfigError, InvalidArgumentError

_KEYS = ("URL", "TIMEOUT", "CLUSTER", "TLS", "TOKEN", "KEYS")
_clients: dict[tuple[Any, ...], raftstate.Client] = {}
_connecting = threading.RLock()


def _in_child() -> None:
    """A thread that does not exist in a forked child may hold the lock there for ever."""
    global _connecting
    _connecting = threading.RLock()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_in_child)


def client(url: str | None = None) -> raftstate.Client:
    """Return this process's client. Views may use it, too. It connects at its first call, so not before a
    server has forked its workers, and is closed when the process ends.

    Args:
        url: another store than the one in the settings.

    Raises:
        ImproperlyConfigured: the setting RAFTSTATE is wrong.
    """
    given = getattr(settings, "RAFTSTATE", {})
    if not isinstance(given, Mapping) or not given.keys() <= set(_KEYS):
        got = list(given) if isinstance(given, Mapping) else type(given).__name__  # values may be secret
        raise ImproperlyConfigured(f"RAFTSTATE must be a dict with some of {', '.join(_KEYS)}; got {got}")
    options = {**given, "URL": url} if url else given
    key = tuple(str(options.get(name)) for name in _KEYS)
    return _clients.get(key) or _connect(key, options)


def _connect(key: tuple[Any, ...], options: Mapping[str, Any]) -> raftstate.Client:
    with _connecting:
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
