"""lag: measures how soon each node of a running cluster shows a write."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import cycle
from typing import Annotated, Any

import typer

from raftstate.admin.follower_lag import lag_text
from raftstate.admin.lag_probe import Reader, probe, summary, write_at
from raftstate.cli._shared.common import ProgressPrinter, cell, interrupted_once, new_table, print_text
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import CLUSTER, engine_of
from raftstate.client.connection.methods import GET
from raftstate.client.connection.url import endpoints_of
from raftstate.client.sync_client import Client
from raftstate.errors import FailedPreconditionError, NeededKeyMissingError, RaftstateError
from raftstate.pb.v1.kv_pb2 import GetRequest
from raftstate.protocol.limits import LAG_MS_MAX, MAX_LAG_MS_DEFAULT

_KINDS = {"sent": "propagation_ms", "lag": "after_acknowledgement_ms", "bound": "bound_ms"}
_COLUMNS = ("sent p50", "sent p99", "sent max", "lag p50", "lag p99", "bound p99")
_TOO_FAST = "This machine or the cluster can't keep up, so the times include a backlog; lower --rate"


def lag(
    options: ClusterOptions,
    rate: Annotated[int, typer.Option(min=0, max=100_000)] = 200,
    seconds: Annotated[int, typer.Option(min=1, max=600)] = 10,
    prefix: str = "raftstate-lag/",
    max_lag_ms: Annotated[int, typer.Option(min=1, max=LAG_MS_MAX)] = MAX_LAG_MS_DEFAULT,
) -> None:
    """Measure how soon each node shows a write, under a load that you choose.

    The table shows how many milliseconds passed until a node returned a write. "sent" counts from the write's
    planned start. "lag" counts from its acknowledgement, and is 0 if the node had the write earlier. "bound"
    is the greatest age that the node promised for its answers. With --json, these are `propagation_ms`,
    `after_acknowledgement_ms` and `bound_ms`, and `acknowledged_ms` is the time of the write itself.

    The last line says whether the lag's p99 is within --max-lag-ms at every follower.
    With --json, `verdict` is "ok", "high" or "unknown".

    It looks for the timed writes with up to 1,000 bounded reads a second, which adds up to 1 ms for each
    node. One process makes the load and takes the times, so at thousands of writes a second its own delays
    count, too.

    It writes at most 1,001 keys, below the prefix followed by the id of its lease. Watches and the history
    show them like any others. They are deleted at the end, after Ctrl-C, or 10 s after a kill. An encrypted
    store needs its master keys.

    The exit code is 1 if a node was not measured or the rate was not reached, but not for a high lag. The
    other figures are still shown.

    Args:
        rate: Background writes per second, of 256 bytes each. The 50 timed writes per second come on top.
        seconds: How long to write.
        prefix: Write only below this prefix. You need the rights to read and write there, and `status`.
        max_lag_ms: The greatest age that the reads accept, and the limit for the verdict. Raise it for nodes
            that are far apart.
    """
    if (engine := engine_of(endpoints_of(options.url))) is not CLUSTER:
        raise FailedPreconditionError(f"{engine.name} has no followers to measure; name a raftstate cluster")
    with interrupted_once(), options.reader() as client:
        nodes = _nodes(client)
        with client.lease(10) as lease:
            key = f"{prefix}{lease.id}/"
            client.get(key)  # a missing right ends the command here, and not after the measurement
            typer.echo(f"writing {rate:,} a second for {seconds} s below {key}; times are in ms", err=True)
            get = GetRequest(key=key.encode(), consistency="CONSISTENCY_BOUNDED", max_staleness_ms=max_lag_ms)
            load = client._run(_measure(client._async, nodes, get, lease.id, rate, seconds))
    problems = [f"{node['name']} was not measured: {node['error']}" for node in nodes if node["error"]]
    if load["unwritten"] or load["seconds"] > seconds + 1:
        problems.append(f"only {load['load_per_s']:,} of {rate:,} writes a second were reached. {_TOO_FAST}")
    table = new_table("node", "role", *_COLUMNS, right=_COLUMNS)
    for node in nodes:
        times = (f"{node[_KINDS[kind]][rank]:,.1f}" for kind, rank in map(str.split, _COLUMNS))
        table.add_row(cell(node["name"]), node["role"], *(() if node["error"] else times))
    verdict, reason = _judge(nodes, max_lag_ms, load["load_per_s"])
    options.report({"rate": rate, **load, "nodes": nodes, "problems": problems, "verdict": verdict}, table)
    if not options.json:
        print_text(f"{verdict}: {reason}")
    if problems:
        raise FailedPreconditionError("\nraftstate: ".join(problems))


def _judge(nodes: list[dict[str, Any]], max_lag_ms: int, load_per_s: float) -> tuple[str, str]:
    """Return the verdict on the followers' lag, and its reason."""
    followers = [node for node in nodes if node["role"] != "leader"]
    missing = [node["name"] for node in followers if node["error"]]
    measured = [(node[_KINDS["lag"]]["p99"], node["name"]) for node in followers if not node["error"]]
    lag_ms, slowest = max(measured, default=(0, ""))
    found = f"the slowest follower, {slowest}, lags {lag_text(lag_ms)} (p99)"
    load = f"at {load_per_s:,} writes a second"
    if lag_ms > max_lag_ms:
        return "high", f"{found} {load}, which is over {max_lag_ms:,} ms"
    if missing or not measured:
        return "unknown", f"the lag of {', '.join(missing) or 'the followers'} was not measured"
    return "ok", f"{found} {load}, which is within {max_lag_ms:,} ms"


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
    client: AsyncClient, nodes: list[dict[str, Any]], get: GetRequest, lease: int, rate: int, seconds: int
) -> dict[str, float]:
    """Add the times or an error to each node that is up, and return the figures of the load.

    `get` reads the probe's key, which is also the prefix of the load's keys.
    """
    loop = asyncio.get_running_loop()
    progress = ProgressPrinter()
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
