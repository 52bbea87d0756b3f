"""What only nodes have: killed clients with sessions, etcd's API, users, leaders, members and snapshots."""

from __future__ import annotations

import asyncio
import base64
import json
import shutil
from collections.abc import Awaitable, Callable
from typing import Any

import raftstate
from chaos.years.activities import Activity
from chaos.years.activities.http import request
from chaos.years.moments import be_killed
from chaos.years.small import LOG_MARGIN_ENTRIES, TIMEOUT_S
from chaos.years.stores import START_S
from chaos.years.world import World
from raftstate.protocol.types import NodeStatus

_KILLED_AT_ONCE = 10


async def die_with_clients(url: str, n: int) -> None:
    """A program that is killed while each of its clients has a session, a lock and a watch."""

    async def hold(name: str) -> object:
        client = raftstate.connect_async(url, timeout=TIMEOUT_S)
        lock, watch = client.lock(name, ttl=5), client.watch(name)
        await lock.acquire()
        await watch._begin()
        return client, lock, watch

    if await asyncio.gather(*(hold(f"killed/{n}/{each}") for each in range(_KILLED_AT_ONCE))):
        be_killed()


async def killed_clients(world: World, n: int) -> None:
    """Kill a program with several clients."""
    await world.moments.run(die_with_clients, n)


async def etcd_clients(world: World, n: int) -> None:
    """Use a lease, a watch and a lock of etcd's API, and hang up with open streams."""
    import grpc

    from raftstate.pb.etcd import rpc_pb2 as etcd

    address, key, lease = world.nodes.cluster.etcd_endpoints[n % 3], b"etcd/%d" % n, n + 1
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    async with grpc.aio.insecure_channel(f"ipv4:{address}", options) as channel:

        async def call(method: str, message: Any) -> None:
            await channel.unary_unary(method)(message.SerializeToString(), timeout=TIMEOUT_S)

        async def begin(method: str, message: Any) -> Any:
            stream = channel.stream_stream(method)()
            await stream.write(message.SerializeToString())
            await stream.read()
            return stream

        await call("/etcdserverpb.Lease/LeaseGrant", etcd.GrantRequest(TTL=5, ID=lease))
        watch = await begin(
            "/etcdserverpb.Watch/Watch", etcd.WatchRequest(create_request=etcd.WatchCreate(key=key))
        )
        await call("/etcdserverpb.KV/Put", etcd.PutRequest(key=key, value=b"x", lease=lease))
        await watch.read()
        await call("/etcdserverpb.KV/Range", etcd.RangeRequest(key=key, range_end=key + b"~", limit=1))
        await begin("/etcdserverpb.Lease/LeaseKeepAlive", etcd.LeaseRequest(ID=lease))
        await call("/v3lockpb.Lock/Lock", etcd.CampaignRequest(name=b"lock/" + key, lease=lease))
        unknown = channel.unary_unary(f"/etcdserverpb.KV/Unknown{n}")(b"", timeout=TIMEOUT_S)
        if await unknown.code() != grpc.StatusCode.UNIMPLEMENTED:
            raise OSError(f"an unknown method has ended with {await unknown.code()}")


async def gateway_clients(world: World, n: int) -> None:
    """Write through the JSON gateway, drop a watch, and ask for an unknown path."""
    address = world.nodes.cluster.etcd_json_endpoints[n % 3]
    live, watched = (base64.b64encode(key).decode() for key in (b"live/0", b"watched/%d" % n))
    await request(address, "/v3/kv/put", json.dumps({"key": live, "value": live}))
    await request(address, "/v3/watch", json.dumps({"create_request": {"key": watched}}), until=b"created")
    await request(address, f"/v3/unknown/{n}", "{}", until=b"\r\n\r\n", status=404)


async def scrapes(world: World, n: int) -> None:
    """Read a node's metrics, and ask its port for an unknown path."""
    address = (await world.client.status())[n % 3].metrics_address
    await request(address, "/metrics")
    await request(address, f"/unknown/{n}", status=404)


async def users(world: World, n: int) -> None:
    """Add a user with a role of its own. It works, is refused, gets a new token, and is removed."""
    admin, name = world.client, f"user{n}"
    await admin.set_role(name, [f"rw home/{n}/"])
    async with world.connect(token=await admin.add_user(name, roles=[name])) as client:
        await client.put(f"home/{n}/note", b"x")
        await client.delete(f"home/{n}/note")
        try:
            await client.get("live/0")
        except raftstate.PermissionDeniedError:
            pass
        else:
            raise PermissionError(f"{name} could read a key without the right")
    await admin.rotate_token(name)
    await admin.remove_user(name)
    await admin.remove_role(name)


async def _until(world: World, holds: Callable[[dict[str, NodeStatus]], object]) -> None:
    """Write until the statuses of the nodes that answer, by their names, meet a condition."""
    while not holds({each.name: each for each in await world.client.status() if not each.error}):
        await world.tick()


async def _insist(change: Callable[[], Awaitable[object]]) -> None:
    """Repeat a change that the cluster refuses, as it does while a node on a busy machine is behind."""
    for _ in range(TIMEOUT_S):
        try:
            await change()
        except (raftstate.FailedPreconditionError, raftstate.NoLeaderError):
            await asyncio.sleep(1)
        else:
            return
    await change()


async def elections(world: World, n: int) -> None:
    """Let the next node lead."""
    await _insist(lambda: world.client.transfer_leader(world.nodes.names[n % 3]))
    await world.client.put("live/0", b"x")


async def members(world: World, n: int) -> None:
    """Add a node, which begins with a snapshot. Remove it once it has caught up."""
    cluster, name = world.nodes.cluster, f"guest{n}"
    await _insist(lambda: world.client.transfer_leader(world.nodes.names[0]))
    node = await asyncio.to_thread(cluster.add_node, name, timeout_s=START_S)
    revision = (await world.tick())["revision"]
    await _until(world, lambda nodes: name in nodes and nodes[name].revision >= revision)
    await asyncio.to_thread(cluster.kill, name)
    await _insist(lambda: world.client.remove_members([name]))
    await asyncio.to_thread(shutil.rmtree, node.data)


async def snapshots(world: World, n: int) -> None:
    """Erase a key while the last node is down. The others rewrite their files, and it needs a snapshot."""
    client, cluster = world.client, world.nodes.cluster
    first, _, last = world.nodes.names
    await _insist(lambda: client.transfer_leader(first))
    await asyncio.to_thread(cluster.kill, last)
    try:
        for _ in range(2 * LOG_MARGIN_ENTRIES):
            await client.put(f"secret/{n}", b"x")
        await client.erase(f"secret/{n}")
        await _until(
            world, lambda nodes: all(each.erased_index >= each.last_erase_index for each in nodes.values())
        )
    finally:
        await asyncio.to_thread(cluster.restart, last, timeout_s=START_S)
    revision = (await world.tick())["revision"]
    await _until(world, lambda nodes: last in nodes and nodes[last].revision >= revision)


KILLED = Activity(killed_clients, times=1 / _KILLED_AT_ONCE, at_once=1)
OTHER_PORTS = (Activity(etcd_clients), Activity(gateway_clients), Activity(scrapes, times=0.5))
USERS = Activity(users, times=0.25, at_once=1)
CHANGES = (
    Activity(elections, times=6, at_once=1),
    Activity(members, at_once=1),
    Activity(snapshots, at_once=1),
)
