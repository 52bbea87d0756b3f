"""Checks that one node answers, and that it has the right data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from time import perf_counter

import grpc.aio

from bench.large.cluster import Cluster, channel
from bench.large.data import prefixes
from chaos.errors import UnavailableError

SAMPLE_KEYS = 1_000
SAMPLE_BYTES_MAX = 32 << 20
READ_TIMEOUT_S = 60.0


async def until_serving(cluster: Cluster, address: str) -> None:
    """Wait until a node answers a linearizable read. This asks seldom, because it costs the node time."""
    began_s = perf_counter()
    while True:
        with suppress(grpc.aio.AioRpcError):
            async with channel(address) as node:
                await cluster.get_at(node, cluster.data.key(cluster.data.keys - 1), 0.5)
            return
        await asyncio.sleep(min(0.25, 0.02 + (perf_counter() - began_s) / 50))


async def take_sample(cluster: Cluster) -> dict[bytes, bytes]:
    """Return random keys with their values at the leader."""
    data = cluster.data
    keys = map(data.key, data.sample(data.fitting(SAMPLE_KEYS, SAMPLE_BYTES_MAX)))
    async with channel(cluster.addresses[cluster.leader]) as node:
        return await _read(cluster, node, keys)


async def verify(cluster: Cluster, address: str, sample: dict[bytes, bytes]) -> None:
    """Raise `UnavailableError` unless a node has the right number of keys, and the sample's values."""
    data = cluster.data
    async with channel(address) as node:
        count = sum([await cluster.count_at(node, prefix) for prefix in prefixes(2)])
        found = await _read(cluster, node, sample)
    if count != data.keys:
        raise UnavailableError(f"WRONG DATA: the node has {count:,} keys instead of {data.keys:,}")
    wrong = [key for key, value in found.items() if value != sample[key] or not data.is_intact(key, value)]
    if wrong:
        raise UnavailableError(
            f"WRONG DATA: {len(wrong):,} of {len(sample):,} values are missing, old or damaged,"
            f" such as that of {wrong[0].decode()}"
        )


async def _read(cluster: Cluster, node: grpc.aio.Channel, keys: Iterable[bytes]) -> dict[bytes, bytes]:
    found, left = {}, iter(keys)

    async def read() -> None:
        for key in left:
            found[key] = await cluster.get_at(node, key, READ_TIMEOUT_S)

    await asyncio.gather(*(read() for _ in range(16)))
    return found
