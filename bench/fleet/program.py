"""What one program of a fleet asks of a store, and how it does that on raftstate."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple, Protocol

from typing_extensions import override

import raftstate
from bench.fleet.tasks import Tasks

TTL_S = 10
"""The default of registrations and locks."""
ADDRESS = b"10.0.0.7:8080"
"""The value of a registered key."""


class Target(NamedTuple):
    """How to reach a cluster. `tls`: a folder with certificates."""

    system: str
    addresses: list[str]
    tls: str | None = None
    token: str | None = None


class Program(Protocol):
    """A client with connections of its own. It holds at most one registration and one lock."""

    async def put(self, key: bytes) -> int:
        """Write a key, and return the revision."""

    async def put_through_failover(self, key: bytes) -> int:
        """Like `put`, but it doesn't wait long for a dead leader."""

    async def get(self, key: bytes) -> None:
        """Make a linearizable read."""

    async def local_revision(self, key: bytes) -> int:
        """Return a key's revision at the connected node; 0: it is missing."""

    async def created(self, prefix: bytes) -> set[tuple[bytes, int]]:
        """Return the keys under a prefix, each with its create revision."""

    async def has_keys(self, prefix: bytes) -> bool:
        """Return whether any key has this prefix."""

    async def put_expiring(self, keys: list[bytes], ttl_s: int) -> None:
        """Put each key under a lease of its own, which nobody renews."""

    async def register(self, key: bytes, ttl_s: int = TTL_S) -> None:
        """Put a key under a lease, and keep that alive."""

    async def unregister(self) -> None:
        """End the registration."""

    def renewed_s(self) -> float:
        """Return the `boot_s` at which the registration's last successful renewal was sent."""

    async def watch(self, key: bytes, on_change: Callable[[int], None], is_prefix: bool = True) -> None:
        """Start a watch that passes on each change's revision."""

    async def mirror(self, prefix: bytes) -> None:
        """Read the keys under a prefix, and follow their changes."""

    async def lock(self, name: bytes) -> None:
        """Wait for a lock."""

    async def unlock(self) -> None:
        """Release the lock."""

    def has_lost_lock(self) -> bool:
        """Return whether it took a lock, and can't be sure of it any more."""

    async def close(self) -> None:
        """Close the connections."""


class RaftstateProgram(Program):
    """Implements `Program` with a client that has the default settings."""

    def __init__(self, target: Target, tasks: Tasks) -> None:
        url = "raftstate://" + ",".join(target.addresses)
        self.store = raftstate.connect_async(url, tls=target.tls, token=target.token)
        self._tasks = tasks
        self._lock: raftstate.AsyncLock | None = None

    @override
    async def put(self, key: bytes) -> int:
        return (await self.store.put(key, b"1")).revision

    put_through_failover = put

    @override
    async def get(self, key: bytes) -> None:
        await self.store.get(key)

    @override
    async def local_revision(self, key: bytes) -> int:
        pair = await self.store.get(key, consistency="bounded", if_stale="wait")
        return pair.mod_revision if pair else 0

    @override
    async def created(self, prefix: bytes) -> set[tuple[bytes, int]]:
        pairs = self.store.scan(prefix=prefix, keys_only=True)
        return {(pair.key, pair.create_revision) async for pair in pairs}

    @override
    async def has_keys(self, prefix: bytes) -> bool:
        return bool((await self.store.range(prefix=prefix, limit=1)).kvs)

    @override
    async def put_expiring(self, keys: list[bytes], ttl_s: int) -> None:
        leases = await asyncio.gather(*(self.store.lease(ttl_s).grant() for _ in keys))
        pairs = zip(keys, leases, strict=True)
        await asyncio.gather(*(self.store.put(key, b"1", lease=lease.id) for key, lease in pairs))

    @override
    async def register(self, key: bytes, ttl_s: int = TTL_S) -> None:
        self._registration = await self.store.register(key, ADDRESS, ttl=ttl_s).__aenter__()

    @override
    async def unregister(self) -> None:
        await self._registration.close()

    @override
    def renewed_s(self) -> float:
        # The public way is to ask the cluster, and that would add to the load that is measured.
        lease = self._registration._lease
        assert lease is not None
        return lease._renewed_s

    @override
    async def watch(self, key: bytes, on_change: Callable[[int], None], is_prefix: bool = True) -> None:
        watch = await (self.store.watch(prefix=key) if is_prefix else self.store.watch(key)).__aenter__()

        async def follow() -> None:
            async for event in watch:
                on_change(event.revision)

        self._tasks.spawn(follow())

    @override
    async def mirror(self, prefix: bytes) -> None:
        self._mirror = await self.store.mirror(prefix).__aenter__()

    @override
    async def lock(self, name: bytes) -> None:
        self._lock = await self.store.lock(name).acquire()

    @override
    async def unlock(self) -> None:
        lock, self._lock = self._lock, None
        assert lock is not None
        await lock.release()

    @override
    def has_lost_lock(self) -> bool:
        try:
            if self._lock is not None:
                self._lock.check()
        except raftstate.LockLostError:
            return True
        return False

    @override
    async def close(self) -> None:
        await self.store.close()
