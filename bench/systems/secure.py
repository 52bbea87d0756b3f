"""Clusters of raftstate and etcd with TLS on all connections, and with a user."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from bench.systems import etcd
from bench.systems.plain_grpc import open_channel
from raftstate import connect_async
from raftstate.admin.local_directory import load_node_settings
from raftstate.cli.cluster.make_certificates import make_authority, make_certificate
from raftstate.config.owner_token import read_owner_token
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc
from raftstate.supervisor import SERVE_COMMAND, LocalCluster

USER = "bench"
PREFIX = "k/"
"""The user is no administrator. It may only read and write the keys with this prefix."""


class Secured(NamedTuple):
    """A running cluster. `tls`: the folder with the certificates. `password`: that of `USER`."""

    endpoints: list[str]
    pids: list[int]
    tls: Path
    password: str


def make_certificates(scratch: Path) -> Path:
    """Return a folder with a new certificate for 127.0.0.1, which nodes and clients share.

    Its name is no user's, so each call needs a token.
    """
    make_authority(scratch / "certs", days=1)
    make_certificate(scratch / "certs", "node", ["127.0.0.1"], days=1)
    return scratch / "certs" / "node"


@asynccontextmanager
async def start_etcd(scratch: Path, program: str = "etcd") -> AsyncIterator[Secured]:
    """Start an etcd with TLS, and add the user of the benchmark."""
    tls = make_certificates(scratch)
    async with etcd.start(scratch, program, tls) as store:
        async with open_channel(store.address, tls) as channel:
            password = await etcd.add_user(channel, USER.encode(), PREFIX.encode())
        yield Secured(list(store.endpoints), store.pids, tls, password)


@asynccontextmanager
async def start_raftstate(scratch: Path, command: Sequence[str] = SERVE_COMMAND) -> AsyncIterator[Secured]:
    """See `System.start`. The nodes also serve etcd's API. `command`: runs a node."""
    tls = make_certificates(scratch)
    cluster = LocalCluster(scratch / "raftstate", nodes=3, port=0, tls=tls, command=command, etcd="grpc")
    try:
        await asyncio.to_thread(cluster.start)
        await asyncio.to_thread(cluster.wait_for_leader)
        pids = [node.pid for node in cluster.nodes if node.pid is not None]
        yield Secured(cluster.endpoints, pids, tls, await add_user(cluster))
    finally:
        await asyncio.to_thread(cluster.stop)


async def add_user(cluster: LocalCluster, role: str = USER) -> str:
    """Add `USER`, and return its token. From then on, each call needs a user.

    `role`: by default, the one for `PREFIX`.
    """
    node = cluster.nodes[0]
    owner_token = read_owner_token(load_node_settings(node.data).data_path)
    async with connect_async(node.endpoint, timeout=30, tls=cluster.tls, token=owner_token) as client:
        await client.set_role(USER, [f"rw {PREFIX}"])
        await client.add_user("root", ["admin"])  # a cluster without an administrator is open
        token = await client.add_user(USER, [role])
    # A follower may refuse a write until it has applied these changes. A linearizable read waits for that.
    for endpoint in cluster.endpoints:
        async with open_channel(endpoint, cluster.tls) as channel:
            request, metadata = (
                kv_pb2.GetRequest(key=PREFIX.encode()),
                (("authorization", f"Bearer {token}"),),
            )
            await kv_pb2_grpc.KVStub(channel).Get(request, metadata=metadata, timeout=30)
    return token
