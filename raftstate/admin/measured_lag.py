"""Measures how soon each node of a running cluster shows a write, for `raftstate lag` and the demo."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import cycle
from typing import Any

from raftstate.admin.lag_probe import Reader, probe, summary, write_at
from raftstate.client import AsyncClient
from raftstate.client.connection.methods import GET
from raftstate.client.sync_client import Client
from raftstate.errors import FailedPreconditionError, NeededKeyMissingError, RaftstateError
from raftstate.pb.v1.kv_pb2 import GetRequest
from raftstate.protocol.limits import MAX_LAG_MS_DEFAULT

PREFIX = "raftstate-lag/"


def measure_lag(
    client: Client,
    *,
    rate: int,
    seconds: int,
    prefix: str = PREFIX,
    max_lag_ms: int = MAX_LAG_MS_DEFAULT,
    announce: Callable[[str], None] = lambda _: None,
    progress: Callable[[str], None] = lambda _: None,
) -> tuple[list[dict[str, Any]], dict[str, float]]:
    """Return the figures of each node, and those of the load, as `raftstate lag --json` has them.

    `announce` gets one line before the writes begin, and `progress` many while they run.
    """
    nodes = _nodes(client)
    with client.lease(10) as lease:
        key = f"{prefix}{lease.id}/"
        client.get(key)  # a missing right shows here, and not after the measurement
        announce(f"writing {rate:,} a second for {seconds} s below {key}; times are in ms")
        get = GetRequest(key=key.encode(), consistency="CONSISTENCY_BOUNDED", max_staleness_ms=max_lag_ms)
        return nodes, client._run(_measure(client._async, nodes, get, lease.id, rate, seconds, progress))


def _nodes(client: Client) -> list[dict[str, Any]]:
    """Return the members as the fields of `--json`, still without their times."""
    names = {member.client_address: member.name for member in client.members()}
    if len(names) < 2:
        raise FailedPreconditionError("this cluster has only one node, so it has no followers to measure")
    # The URL may know a node by another address than the cluster does. An answer wins over an error.
    answers = sorted(client.status(), key=lambda each: not each.error)
    answers = [each if each.error else client._direct(each, "lag") for each in answers]
    by_name = {name: each for each in answers if (name := each.name or names.get(each.endpoint))}
    return [
        {"name": name, "role": each.role or "down", "endpoint": each.endpoint, "error": each.error}
        for name, each in sorted(by_name.items())
    ]


async def _measure(
    client: AsyncClient,
    nodes: list[dict[str, Any]],
    get: GetRequest,
    lease: int,
    rate: int,
    seconds: int,
    progress: Callable[[str], None],
) -> dict[str, float]:
    """Add the times or an error to each node that is up, and return the figures of the load.

    `get` reads the probe's key, which is also the prefix of the load's keys.
    """
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    put = partial(client.put, lease=lease)
    keys = cycle(b"%s%d" % (get.key, number) for number in range(1_000))

    async def write() -> int:
        progress(f"{loop.time() - began_s:.0f} of {seconds} s")
        return (await put(get.key, b"1")).revision

    async def read(endpoint: str) -> tuple[int, float]:
        # `client.get` would turn to another node. Half the timeout lets a silent node's error arrive in time.
        reply = await client._ask_once(endpoint, GET, get, loop.time() + client.timeout_s / 2, write=False)
        return reply.kv.mod_revision, reply.header.staleness_bound_us / 1_000

    up = [node for node in nodes if not node["error"]]
    readers = [Reader(partial(read, node["endpoint"]), RaftstateError) for node in up]
    loading = loop.create_task(write_at(lambda: put(next(keys), bytes(256)), rate, seconds, RaftstateError))
    try:
        writes = await probe(write, readers, seconds, client.timeout_s)
        written, unwritten, took_s = await loading
    except ExceptionGroup as errors:
        if errors.subgroup(NeededKeyMissingError):  # encrypting an empty store would outlast this command
            raise FailedPreconditionError("this store has no keys yet; run `raftstate keys init`") from None
        raise errors.exceptions[0] from None
    finally:
        loading.cancel()
    for node, reader in zip(up, readers, strict=True):
        node |= {kind: summary(times) for kind, times in reader.times_ms(writes).items()}
        node["error"] = "" if "bound_ms" in node else reader.failure
    return {"load_per_s": round(written / took_s), "unwritten": unwritten, "seconds": round(took_s, 3)}
