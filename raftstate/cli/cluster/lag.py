"""lag: measures how soon each node of a running cluster shows a write."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any

import click

from raftstate.admin.follower_lag import lag_text
from raftstate.admin.measured_lag import PREFIX, measure_lag
from raftstate.cli._shared.common import ProgressPrinter, cell, interrupted_once, new_table, print_text
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client.connection.engine import CLUSTER, engine_of
from raftstate.client.connection.url import endpoints_of
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.limits import LAG_MS_MAX, MAX_LAG_MS_DEFAULT

_KINDS = {"sent": "propagation_ms", "lag": "after_acknowledgement_ms", "bound": "bound_ms"}
_COLUMNS = ("sent p50", "sent p99", "sent max", "lag p50", "lag p99", "bound p99")
_TOO_FAST = "This machine or the cluster can't keep up, so the times include a backlog; lower --rate"


def lag(
    options: ClusterOptions,
    rate: Annotated[int, Option(min=0, max=100_000)] = 200,
    seconds: Annotated[int, Option(min=1, max=600)] = 10,
    prefix: str = PREFIX,
    max_lag_ms: Annotated[int, Option(min=1, max=LAG_MS_MAX)] = MAX_LAG_MS_DEFAULT,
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
        nodes, load = measure_lag(
            client,
            rate=rate,
            seconds=seconds,
            prefix=prefix,
            max_lag_ms=max_lag_ms,
            announce=partial(click.echo, err=True),
            progress=ProgressPrinter(),
        )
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
        raise FailedPreconditionError("\n".join(problems))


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
