"""Keys, leases, locks and watches of the long-lived client, and clients that come and go."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import raftstate
from chaos.years.activities import Activity
from chaos.years.small import TIMEOUT_S
from chaos.years.world import World


async def puts(world: World, n: int) -> None:
    """Replace a value."""
    await world.client.put("live/0", b"x" * 16)


async def passing_keys(world: World, n: int) -> None:
    """Write, read and delete a key, as a queue does."""
    await world.client.put(f"line/{n:09}", b"x" * 200)
    await world.client.range(prefix="line/", limit=1)
    await world.client.get(f"line/{n:09}")
    await world.client.delete(f"line/{n:09}")


async def leases(world: World, n: int) -> None:
    """Revoke a lease, let one expire, and register a service."""
    client = world.client
    async with client.lease(60) as lease:
        await client.put(f"leased/{n}", b"x", lease=lease)
    await client.put(f"expiring/{n}", b"x", ttl=1 + n % 2)
    async with client.register(f"service/{n}", b"x"):
        pass


async def locks(world: World, n: int) -> None:
    """Compete in pairs for a lock, and sometimes give up. Win an election, and resign."""
    with suppress(raftstate.WaitTimeoutError):
        async with world.client.lock(f"lock/{n // 2}", timeout=TIMEOUT_S if n % 3 else 0):
            pass
    async with world.client.election(f"election/{n}").campaign(b"x"):
        pass


async def shared_values(world: World, n: int) -> None:
    """Use a counter, a rate limit, a mapping and a semaphore: one that stays, and one under a new name."""
    client = world.client
    tenants = client.mapping("tenants/", int)
    for name in "lasting", str(n):
        await client.counter(f"usage/{name}").add()
        await client.rate_limit(f"rate/{name}", 2, per=0.5).take()
        await tenants.update(name, lambda count: count + 1, default=0)
        with suppress(raftstate.WaitTimeoutError):
            async with client.semaphore(f"slots/{name}", 2, timeout=TIMEOUT_S if n % 3 else 0):
                pass
    async with tenants.mirror() as live:
        live.snapshot()
    await client.counter(f"usage/{n}").delete()
    await tenants.delete(str(n))


async def keep_watching(world: World) -> None:
    """Keep a watch and a mirror, so that their stream stays."""
    await world.stack.enter_async_context(world.client.watch("never written"))
    await world.stack.enter_async_context(world.client.mirror("line/"))


async def watches(world: World, n: int) -> None:
    """Begin and end a watch of each kind, and a mirror."""
    client, key = world.client, f"watched/{n}"
    async with (
        client.watch(prefix=key + "x" * (n % 50), start_revision=10**9 + n),
        client.watch(key, range_end=key + "~"),
        client.watch(key, prev_kv=True) as watch,
    ):
        await client.put(key, b"")
        await watch.next(timeout=TIMEOUT_S)
        await client.delete(key)
    async with client.mirror(f"mirrored/{n}/"):
        pass


async def clients(world: World, n: int) -> None:
    """Open a client, use it, and close it."""
    async with world.connect() as client, client.watch(f"client/{n}"):
        await client.put("live/0", b"x")
        await client.get("live/0")


async def sync_clients(world: World, n: int) -> None:
    """The same with a client for threads."""

    def use() -> None:
        with raftstate.connect(world.url, timeout=TIMEOUT_S) as client, client.lock(f"lock of {n}"):
            client.put("live/0", b"x")

    await asyncio.to_thread(use)


async def event_loops(world: World, n: int) -> None:
    """Use the long-lived client from a new event loop, as a web server with threads does."""
    await asyncio.to_thread(asyncio.run, world.client.put("live/0", b"x"))


PUTS = Activity(puts, times=3, at_once=1)
CLIENTS = Activity(clients)
ALL = (
    Activity(event_loops, times=0.25, at_once=1),  # first, because its sessions take longest to end
    PUTS,
    Activity(passing_keys, times=3),
    Activity(leases),
    Activity(locks),
    Activity(shared_values, times=0.5),
    Activity(watches, prepare=(keep_watching,)),
    CLIENTS,
    Activity(sync_clients, times=0.25, at_once=1),
)
