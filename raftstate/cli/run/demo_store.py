"""The demo's look at the store itself: a write through a follower, a follower's read, and the lag."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from raftstate._connect import connect
from raftstate.admin.follower_lag import lag_text
from raftstate.admin.measured_lag import measure_lag
from raftstate.cli.run.demo_worker import TIMEOUT_S
from raftstate.client import AsyncClient, Client
from raftstate.client.connection.transport import Method
from raftstate.errors import FailedPreconditionError
from raftstate.pb.v1.kv_pb2 import PutRequest, PutResponse
from raftstate.protocol.limits import MAX_LAG_MS_DEFAULT
from raftstate.supervisor import LocalCluster

KEY = b"greeting"
VALUE = b"hello"
LAG_RATE = 200
LAG_SECONDS = 3
_PUT = Method("KV/Put", PutRequest, PutResponse)


class Replication(msgspec.Struct, kw_only=True):
    """What the followers have shown, as in --json.

    `staleness_ms`: the proven age of the read. `lag_ms`: the p50, p99 and max of the slowest follower, from a
    write's acknowledgement until that follower returns it.
    """

    written_through: str
    read_from: str
    staleness_ms: float
    lag_ms: dict[str, float]
    writes_per_s: float
    max_lag_ms: int = MAX_LAG_MS_DEFAULT


def show_replication(cluster: LocalCluster, leader: str, tell: Callable[[str], None]) -> Replication:
    """Write through one follower, read at the other one, and measure the lag. Raises a `RaftstateError`."""
    writer, reader = (node for node in cluster.nodes if node.name != leader)
    with connect(cluster.url, timeout=TIMEOUT_S, keys=False) as store:
        names = {member.id: member.name for member in store.members()}
        revision = store._run(_put_at(store._async, writer.endpoint))
        tell(f"wrote a key at the follower {writer.name}, which forwarded it to {leader}")

        store.read_from(reader.endpoint)
        pair = None
        while pair is None or pair.mod_revision < revision:  # a bounded read may miss the last 50 ms
            pair = store.get(KEY, consistency="bounded", if_stale="wait")
        if pair.node_id is None or pair.staleness_ms is None:
            raise FailedPreconditionError("a bounded read has not told its node and its age")
        read_from = names[pair.node_id]
        tell(f"read it from {read_from}'s own copy, which was at most {lag_text(pair.staleness_ms)} old")

        tell(f"measuring the followers' lag for {LAG_SECONDS} s")
        lag_ms, writes_per_s = _slowest_lag(store)
    return Replication(
        written_through=writer.name,
        read_from=read_from,
        staleness_ms=pair.staleness_ms,
        lag_ms=lag_ms,
        writes_per_s=writes_per_s,
    )


async def _put_at(client: AsyncClient, endpoint: str) -> int:
    """Put the key at exactly this node, and return the revision. `put` may prefer the leader."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT_S
    reply = await client._ask_once(endpoint, _PUT, PutRequest(key=KEY, value=VALUE), deadline)
    return reply.header.revision


def _slowest_lag(store: Client) -> tuple[dict[str, float], float]:
    """Return the lag of the follower with the highest p99, and the rate of the writes."""
    nodes, load = measure_lag(store, rate=LAG_RATE, seconds=LAG_SECONDS)
    for node in nodes:
        if node["error"]:
            raise FailedPreconditionError(f"the lag of {node['name']} was not measured: {node['error']}")
    lags_ms = [node["after_acknowledgement_ms"] for node in nodes if node["role"] != "leader"]
    return max(lags_ms, key=lambda each: each["p99"]), load["load_per_s"]
