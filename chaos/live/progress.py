"""Checks that a cluster does its work at every node. A history in which all reads fail violates nothing."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable

from raftstate.client import AsyncClient
from raftstate.client.connection.methods import GET
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import kv_pb2

PROGRESS_S = 30.0
"""The time for all of it. It takes a few seconds."""
RETRY_S = 0.1
LEASE_TTL_S = 1


async def check_progress(endpoints: Iterable[str], max_lag_ms: int) -> None:
    """At each node, read in both confirmed ways, and watch a key until its lease ends.

    Raises TimeoutError if a node does not get there.
    """
    async with asyncio.timeout(PROGRESS_S):
        await asyncio.gather(*(_try_until_done(endpoint, max_lag_ms) for endpoint in endpoints))


async def _try_until_done(endpoint: str, max_lag_ms: int) -> None:
    async with AsyncClient((endpoint,)) as client:
        while True:
            try:
                return await _use(client, endpoint, max_lag_ms)
            except RaftstateError as error:  # on a busy machine, there may be an election
                print(f"  {endpoint}: {error}", flush=True)
                await asyncio.sleep(RETRY_S)


async def _use(client: AsyncClient, endpoint: str, max_lag_ms: int) -> None:
    key = f"progress/{secrets.token_hex(8)}"
    await client.get(key, consistency="bounded", max_lag_ms=max_lag_ms, if_stale="wait")
    # The library would send a linearizable read to the leader.
    deadline = asyncio.get_running_loop().time() + client.timeout_s
    await client._ask_once(endpoint, GET, kv_pb2.GetRequest(key=key.encode()), deadline, write=False)
    lease = await client.lease(LEASE_TTL_S).grant()
    written = await client.put(key, b"", lease=lease)
    async for event in client.watch(key, start_revision=written.revision):
        if event.kind == "delete":
            return
