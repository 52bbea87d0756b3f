"""The kinds of stores that a URL can name, and what each can do. Other modules ask here, not the URL."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from raftstate.errors import UnimplementedError

Capability = Literal["nodes", "history", "users", "addresses", "folder"]
"""What an engine may have:

- nodes: raftstate's nodes, which can remove what is erased from all their files;
- history: a history that raftstate keeps itself, and so a status, mirrors, times of revisions and backups;
- users: raftstate's users and tokens;
- addresses: addresses in a network, perhaps with TLS;
- folder: a local folder.
"""


class Engine(NamedTuple):
    """A kind of store. `scheme`: the beginning of its endpoints. `name`: for messages."""

    scheme: str
    name: str
    capabilities: tuple[Capability, ...]

    def has(self, capability: Capability) -> bool:
        """Return whether this kind of store has a capability."""
        return capability in self.capabilities


CLUSTER = Engine("", "a cluster", ("nodes", "history", "users", "addresses"))
EMBEDDED = Engine("embedded:", "an embedded store", ("nodes", "history", "folder"))
ETCD = Engine("etcd://", "an etcd", ("addresses",))
POSTGRES = Engine("postgresql://", "a PostgreSQL", ("history",))


def engine_of(endpoints: Sequence[str]) -> Engine:
    """Return the engine behind a client's endpoints."""
    return next(each for each in (EMBEDDED, ETCD, POSTGRES, CLUSTER) if endpoints[0].startswith(each.scheme))


def require_history(endpoints: Sequence[str], what: str) -> None:
    """Raise `UnimplementedError` unless raftstate keeps the store's history. `what`: what needs that."""
    if not (engine := engine_of(endpoints)).has("history"):
        raise UnimplementedError(
            f"this store is {engine.name}, and only nodes of raftstate and PostgreSQL {what}"
        )


def require_nodes(endpoints: Sequence[str], what: str) -> None:
    """Raise `UnimplementedError` unless the store has raftstate's nodes. `what`: what only those do."""
    if not (engine := engine_of(endpoints)).has("nodes"):
        raise UnimplementedError(f"this store is {engine.name}, and only nodes of raftstate {what}")
