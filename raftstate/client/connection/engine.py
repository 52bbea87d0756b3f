"""The kinds of stores that a URL can name, and what each can do. Other modules use this, not the URL."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from raftstate.errors import UnimplementedError
from raftstate.protocol.limits import ETCD_OPERATIONS_MAX, SESSION_WINDOW, TXN_OPERATIONS_MAX

Capability = Literal["nodes", "erasing", "history", "users", "addresses", "clock", "folder"]
"""What an engine may have:

- nodes: raftstate's nodes, with roles and a log;
- erasing: it removes what is erased from all its files;
- history: a history that raftstate keeps itself, and so a status, mirrors, times of revisions and backups;
- users: raftstate's users and tokens;
- addresses: addresses in a network, perhaps with TLS;
- clock: a clock of its own, which may differ from this machine's;
- folder: a local folder.
"""


class Engine(NamedTuple):
    """A kind of store. `scheme`: the beginning of its endpoints. `name`: for messages.

    `session_window`: how far a client's serials may be ahead of its oldest open write.
    `operations_max`: how many operations a transaction may have, with the store's default settings.
    """

    scheme: str
    name: str
    capabilities: tuple[Capability, ...]
    session_window: int = SESSION_WINDOW
    operations_max: int = TXN_OPERATIONS_MAX

    def has(self, capability: Capability) -> bool:
        """Return whether this kind of store has a capability."""
        return capability in self.capabilities


CLUSTER = Engine("", "a cluster", ("nodes", "erasing", "history", "users", "addresses", "clock"))
EMBEDDED = Engine("embedded:", "an embedded store", ("nodes", "erasing", "history", "folder"))
ETCD = Engine(
    "etcd://", "an etcd", ("addresses", "clock"), session_window=128, operations_max=ETCD_OPERATIONS_MAX
)
POSTGRES = Engine("postgresql://", "a PostgreSQL", ("history", "clock"))
SQLITE = Engine("sqlite:///", "a SQLite file", ("erasing", "history"))


def engine_of(endpoints: Sequence[str]) -> Engine:
    """Return the engine behind a client's endpoints."""
    return next(
        each for each in (EMBEDDED, ETCD, POSTGRES, SQLITE, CLUSTER) if endpoints[0].startswith(each.scheme)
    )


def require_history(endpoints: Sequence[str], what: str) -> None:
    """Raise `UnimplementedError` unless raftstate keeps the store's history. `what` ends its message."""
    if not (engine := engine_of(endpoints)).has("history"):
        raise UnimplementedError(
            f"this store is {engine.name}, and only nodes of raftstate, SQLite and PostgreSQL {what}"
        )


def require_erasing(endpoints: Sequence[str], what: str) -> None:
    """Raise `UnimplementedError` unless an erase reaches the store's files. `what` ends its message."""
    if not (engine := engine_of(endpoints)).has("erasing"):
        raise UnimplementedError(
            f"this store is {engine.name}, and only nodes of raftstate and SQLite {what}"
        )
