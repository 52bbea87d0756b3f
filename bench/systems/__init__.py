"""The systems that can be measured.

Each has a module that starts a fresh, durable instance of three nodes on loopback.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from importlib import import_module
from pathlib import Path
from typing import Protocol

from bench.systems.workloads import Operation
from chaos.errors import UnavailableError

OURS = "raftstate"
PEERS = ("etcd", "redis", "raftstate_grpc", "raftstate_tls")


class Store(Protocol):
    """A running system, as the load generator uses it."""

    settings: str
    """Its configuration, for the report."""
    pids: Collection[int]
    """The process ids of its servers."""

    async def put(self, key: bytes, value: bytes) -> object:
        """Write one pair; return when it is acknowledged."""
        ...

    def workload(self, name: str) -> AbstractAsyncContextManager[Operation]:
        """Prepare one of the module's WORKLOADS, and yield its operation."""
        ...


class SelfHealing(Store, Protocol):
    """A running system that elects a new leader by itself when the old one goes silent."""

    async def put_anywhere(self, key: bytes, value: bytes) -> object:
        """Write one pair through any node that can. This may take long, or fail, while there is no leader."""
        ...

    async def leader_pid(self) -> int:
        """Return the process id of the leader, as soon as all nodes answer and agree on it.

        Raises `TimeoutError`.
        """
        ...


class Followed(Protocol):
    """A running system whose followers answer reads."""

    address: str
    """What the system's `writer` connects to."""

    @property
    def pids(self) -> list[int]:
        """The process ids of its servers."""
        ...

    @property
    def errors(self) -> type[Exception]:
        """What its calls raise if the system refuses them, or does not answer."""
        ...

    async def put_for_revision(self, key: bytes) -> int:
        """Write a key; return the revision when it is acknowledged."""
        ...

    async def read_at_follower(self, key: bytes) -> tuple[int, float | None]:
        """Return a key's revision at a follower (0: it is missing), and the answer's greatest age in ms
        (None: the system promises none).
        """
        ...

    def watch_at_follower(self, key: bytes) -> AsyncGenerator[int]:
        """Yield 0 once the same follower watches a key, and then the revision of each change."""
        ...


class System(Protocol):
    """A module of this package."""

    WORKLOADS: Collection[str]
    """The workloads of `bench.load.WORKLOADS` that the system supports."""

    def missing(self) -> str | None:
        """Return what is not installed, and how to install it. None: nothing is missing."""
        ...

    def start(self, scratch: Path) -> AbstractAsyncContextManager[Store]:
        """Start a fresh cluster with its files in `scratch`; stop it at the end.

        Raises `UnavailableError` if it does not serve in time.
        """
        ...


def system(name: str) -> System:
    """Return the module of a system."""
    module: System = import_module(f"bench.systems.{name}")
    return module


def missing(name: str) -> str | None:
    """Return what must be installed before a system can be measured, and how; None: nothing."""
    return system(name).missing()


def parse_peers(
    text: str, known: Iterable[str] = PEERS, missing: Callable[[str], str | None] = missing
) -> list[str]:
    """Return the systems in a comma-separated list.

    Raises `UnavailableError` that names all unknown and missing ones.
    """
    names = [name for name in text.split(",") if name]
    known = tuple(known)
    faults = [f"{name} is not known here; known: {', '.join(known)}" for name in names if name not in known]
    faults += [fault for name in names if name in known and (fault := missing(name)) is not None]
    if faults:
        raise UnavailableError("; ".join(faults))
    return names
