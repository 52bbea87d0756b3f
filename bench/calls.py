"""Counts the Python calls that each node makes for one operation.

Unlike times, these counts hardly depend on the machine or its load. They vary by a few calls with the order
of events, and Python 3.12 and later count fewer, because a comprehension is no call there. A resumed
coroutine counts as a call. The calls of all threads count, and the client's don't.

Each case gets a new cluster, whose heartbeats and polls are stopped (`bench.calls_node`). A window has one
operation, and lasts until all nodes are quiet. So it includes the work that was put off, such as a follower's
applying. A node's figure is the fourth lowest of nine windows, which leaves out checkpoints and the client's
own upkeep. The case `idle` stops nothing, and counts everything in a second without clients. The
case `batch` has 200 puts that are issued together.

For a lone unary call, `in_port` is the part of the called node's calls that is in `PORT_MODULES`.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import Any, Literal, NamedTuple

from google.protobuf.message import Message
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import against
from bench.calls_node import SOCKET, Call, Request
from bench.load import VALUE_BYTES
from bench.output import progress
from bench.systems import OURS, secure
from bench.systems.plain_grpc import open_channel
from chaos.errors import UnavailableError
from raftstate import AsyncClient, connect_async
from raftstate.pb.etcd import rpc_pb2
from raftstate.pb.v1 import kv_pb2
from raftstate.supervisor import LocalCluster, NodeProcess

HELP = "count the Python calls of each node for one operation"
ROLES = ("leader", "follower", "other")
_CALLED = ROLES.index("follower")
"""The node that gets the unary calls."""
PORT_MODULES = ("server/rpc/", "server/node/eager.py", "other")
"""Prefixes of the names from `_module`. "other" stands for all libraries."""
_CAPTION = (
    "Python calls for one operation, or in an idle second. `other` is the second follower."
    " `in the port`: the called follower's calls in the port's code and in libraries."
)
WINDOWS = 9
BATCH_PUTS = 200
QUIET_S = 0.1
"""A window ends when no node has made a call for this long."""
SETTLE_S = 1.5
"""Time for the nodes to finish the work of the set-up, with its checkpoint."""
IDLE_S = 3.0
_LIMIT_S = 120.0
_NODE_COMMAND = (sys.executable, "-m", "bench.calls_node", "serve")
_SLOW_TIMING = ("env", "RAFTSTATE_CLUSTER__HEARTBEAT_MS=500", "RAFTSTATE_CLUSTER__ELECTION_TIMEOUT_MS=2500")
"""With it, the nodes don't miss their heartbeats during a count. The first election takes that long, too."""
_KEY, _VALUE = secure.PREFIX.encode(), b"v" * VALUE_BYTES
_UNARY_CALLS: dict[tuple[str, str], tuple[str, Message]] = {
    ("etcd", "put"): ("/etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=_KEY, value=_VALUE)),
    ("etcd", "get"): ("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=_KEY)),
    ("own", "put"): ("/raftstate.v1.KV/Put", kv_pb2.PutRequest(key=_KEY, value=_VALUE)),
    ("own", "get"): ("/raftstate.v1.KV/Get", kv_pb2.GetRequest(key=_KEY)),
}

Operation = Callable[[], Awaitable[object]]


class _Steps(NamedTuple):
    counted: Operation
    ask_leader: Sequence[Operation] = ()
    """Each makes a node with a watch ask the leader for its commit index. A leader announces commits only to
    followers that have just asked, and the timer by which they do so is stopped."""


class Case(NamedTuple):
    """What is counted."""

    operation: Literal["put", "get", "idle", "batch"]
    is_watched: bool = False
    """Whether each node has a watch of the key, by the same API."""
    nodes: int = 3
    is_secure: bool = False
    """Whether the cluster has users and TLS. The user of a unary call is no administrator."""
    by: Literal["client", "etcd", "own"] = "client"
    """The Python client calls the leader. The others make unary gRPC calls to a follower."""


CASES = {
    "put": Case("put"),
    "get": Case("get"),
    "idle": Case("idle"),
    "batch": Case("batch"),
    "watched-put": Case("put", is_watched=True),
    "single-put": Case("put", nodes=1),
    "single-watched-put": Case("put", is_watched=True, nodes=1),
    "secure-put": Case("put", is_secure=True),
    "secure-get": Case("get", is_secure=True),
    "secure-watched-put": Case("put", is_watched=True, is_secure=True),
    "etcd-put": Case("put", by="etcd"),
    "etcd-get": Case("get", by="etcd"),
    "etcd-watched-put": Case("put", is_watched=True, by="etcd"),
    "secure-etcd-put": Case("put", is_secure=True, by="etcd"),
    "secure-etcd-get": Case("get", is_secure=True, by="etcd"),
    "own-put": Case("put", by="own"),
    "own-get": Case("get", by="own"),
    "secure-own-put": Case("put", is_secure=True, by="own"),
    "secure-own-get": Case("get", is_secure=True, by="own"),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--cases", type=_cases, default=list(CASES), help=f"comma-separated, of: {', '.join(CASES)}"
    )
    parser.add_argument("--modules", action="store_true", help="also print the calls of each module")
    parser.add_argument("--trace", metavar="FOLDER", help="write each node's calls there, in their order")
    against.add_option(parser)


def _cases(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= CASES.keys():
        raise argparse.ArgumentTypeError(f"got {text!r}; the cases are {', '.join(CASES)}")
    return names


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Count each case with each version of the code, and return the figures."""
    systems: dict[str, dict[str, Any]] = {}
    with against.versions(args.against, ()) as versions:
        for name, code in versions.items():
            systems[name] = {}
            for case in args.cases:
                progress(f"{name}: {case}")
                trace = args.trace and str(Path(args.trace, name).absolute())
                systems[name][case] = against.run_with(code, name, count, case, trace, limit_s=_LIMIT_S)
    return {"systems": systems}


async def count(name: str, trace: str | None) -> dict[str, Any]:
    """Start a cluster, and return the calls of a case: in all, and of each node by module.

    `trace`: the folder that gets each node's calls. Raises `UnavailableError` if the nodes don't get quiet.
    """
    case = CASES[name]
    with _running(case) as (cluster, nodes), ExitStack() as opened:
        links = [opened.enter_context(Client(str(node.data / SOCKET))) for node in nodes]
        _ask(links, "note depths" if trace else "take")
        if case.operation == "idle":
            calls, seconds = await _idle_calls(links)
        else:
            prepare = _call if case.by == "client" else _unary_call
            async with prepare(case, cluster, nodes) as steps:
                calls, seconds = await _usual_calls(links, steps), 1.0
    figures = {}
    for role, its in zip(ROLES, calls, strict=False):
        modules = Counter(_module(file) for _, file, _, _ in its).most_common()
        figures[role] = {
            "calls": round(len(its) / seconds),
            "modules": {module: round(number / seconds) for module, number in modules},
        }
        if trace:
            _write_trace(Path(trace, f"{name}-{role}.txt"), its)
    counted = {"calls": sum(each["calls"] for each in figures.values()), "nodes": figures}
    if case.by != "client" and not case.is_watched:
        counted["in_port"] = sum(_module(file).startswith(PORT_MODULES) for _, file, _, _ in calls[_CALLED])
    return counted


@contextmanager
def _running(case: Case) -> Iterator[tuple[LocalCluster, list[NodeProcess]]]:
    """Yield a running cluster, and its nodes with the leader first."""
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        options: dict[str, Any] = {"etcd": "grpc"} if case.by == "etcd" else {}
        if case.is_secure:
            options["tls"] = secure.make_certificates(Path(scratch))
        command = _NODE_COMMAND if case.operation == "idle" else (*_SLOW_TIMING, *_NODE_COMMAND)
        cluster = LocalCluster(Path(scratch, "c"), nodes=case.nodes, port=0, command=command, **options)
        try:
            cluster.start()
            leader = cluster.wait_for_leader()
            yield cluster, sorted(cluster.nodes, key=lambda node: node.name != leader)
        finally:
            cluster.stop(timeout_s=0)  # without their timers, nodes can't stop in order


@asynccontextmanager
async def _call(case: Case, cluster: LocalCluster, nodes: Sequence[NodeProcess]) -> AsyncIterator[_Steps]:
    """Yield the case's operation by the Python client."""
    connect = partial(connect_async, timeout=30, tls=cluster.tls)
    if case.is_secure:
        connect = partial(connect, token=await secure.add_user(cluster, "admin"))
    async with AsyncExitStack() as opened:
        client = await opened.enter_async_context(connect(nodes[0].endpoint))
        await client.put(_KEY, _VALUE)
        watches, asks = [], []
        for node in nodes if case.is_watched else ():
            watcher = await opened.enter_async_context(connect(node.endpoint))
            watches.append(await opened.enter_async_context(watcher.watch(_KEY)))
            asks.append(partial(_watch_briefly, watcher))

        async def put() -> None:
            await client.put(_KEY, _VALUE)
            for watch in watches:
                await anext(watch)

        async def batch() -> None:
            await asyncio.gather(*(client.put(b"%b%d" % (_KEY, at), _VALUE) for at in range(BATCH_PUTS)))

        operations: dict[str, Operation] = {"put": put, "get": partial(client.get, _KEY), "batch": batch}
        yield _Steps(operations[case.operation], asks)


async def _watch_briefly(client: AsyncClient) -> None:
    async with client.watch(b"other"):
        pass


@asynccontextmanager
async def _unary_call(
    case: Case, cluster: LocalCluster, nodes: Sequence[NodeProcess]
) -> AsyncIterator[_Steps]:
    """Yield the case's operation as a plain gRPC call, without a session."""
    metadata = None
    if case.is_secure:
        token = await secure.add_user(cluster)
        metadata = (("token", token) if case.by == "etcd" else ("authorization", f"Bearer {token}"),)
    async with AsyncExitStack() as opened:
        channels = [
            await opened.enter_async_context(open_channel(node.endpoint, cluster.tls)) for node in nodes
        ]

        def at_each_node(operation: str) -> list[Operation]:
            path, request = _UNARY_CALLS[case.by, operation]
            raw = request.SerializeToString()
            return [partial(channel.unary_unary(path), raw, metadata=metadata) for channel in channels]

        write, reads = at_each_node("put")[_CALLED], at_each_node("get")
        await write()
        watches = []
        for channel in channels if case.is_watched else ():
            watch = channel.stream_stream("/etcdserverpb.Watch/Watch")()
            await watch.write(rpc_pb2.WatchRequest(create_request={"key": _KEY}).SerializeToString())
            await watch.read()
            watches.append(watch)

        async def put() -> None:
            await write()
            for watch in watches:
                await watch.read()

        yield _Steps(put if case.operation == "put" else reads[_CALLED], reads if case.is_watched else ())


def _ask(links: Sequence[Connection], request: Request = "take") -> list[list[Call]]:
    """Send a request to all nodes, and return each one's calls since the last."""
    for link in links:
        link.send(request)
    return [link.recv() for link in links]


async def _idle_calls(links: Sequence[Connection]) -> tuple[list[list[Call]], float]:
    """Return each node's calls while nothing is asked of it, and the seconds for which they were counted."""
    await asyncio.sleep(SETTLE_S)
    _ask(links)
    began = time.monotonic()
    await asyncio.sleep(IDLE_S)
    seconds = time.monotonic() - began
    return _ask(links), seconds


async def _usual_calls(links: Sequence[Connection], steps: _Steps) -> list[list[Call]]:
    """Return each node's calls for a usual operation."""
    await steps.counted()
    await asyncio.sleep(SETTLE_S)
    _ask(links, "drop timers")
    windows = []
    for _ in range(2 + WINDOWS):
        if steps.ask_leader:
            await _window(links, lambda: asyncio.gather(*(ask() for ask in steps.ask_leader)))
        windows.append(await _window(links, steps.counted))
    del windows[:2]  # they differ, because a follower may apply an entry only when the next one comes
    return [sorted(its, key=len)[WINDOWS // 3] for its in zip(*windows, strict=True)]


async def _window(links: Sequence[Connection], operation: Operation) -> list[list[Call]]:
    """Make an operation, and return each node's calls until all are quiet."""
    window: list[list[Call]] = [[] for _ in links]
    await operation()
    for _ in range(50):
        calls = _ask(links)
        if any(window) and not any(calls):
            return window
        for its, more in zip(window, calls, strict=True):
            its += more
        await asyncio.sleep(QUIET_S)
    busy = sorted({function for its in calls for _, _, function, _ in its})
    raise UnavailableError(f"the nodes don't get quiet after an operation; they call {', '.join(busy)}")


def _module(file: str) -> str:
    """Return a file's path below raftstate/, or "other"."""
    _, is_ours, below = file.rpartition("/raftstate/")
    return below if is_ours and "/site-packages/" not in below else "other"


def _write_trace(file: Path, calls: Sequence[Call]) -> None:
    least: dict[str, int] = {}
    for thread, _, _, depth in calls:
        least[thread] = min(depth, least.get(thread, depth))
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w") as lines:
        for thread, source, function, depth in calls:
            print(f"{thread:16}{' ' * (depth - least[thread])}{function} {Path(source).name}", file=lines)


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    systems = figures["systems"]
    table = Table("case", box=SIMPLE_HEAD, pad_edge=False, caption=_CAPTION)
    for column in (*ROLES, "in the port", "all", *((args.against, "ratio") if args.against else ())):
        table.add_column(column, justify="right")
    for case, its in systems[OURS].items():
        cells = [f"{its['nodes'][role]['calls']:,}" if role in its["nodes"] else "" for role in ROLES]
        cells += [str(its.get("in_port", "")), f"{its['calls']:,}"]
        if args.against:
            theirs = systems[args.against][case]["calls"]
            cells += [f"{theirs:,}", f"{its['calls'] / theirs:.2f}"]
        table.add_row(case, *cells)
    console.print(table)
    for name, cases in systems.items() if args.modules else ():
        for case, its in cases.items():
            for role, node in its["nodes"].items():
                modules = ", ".join(f"{module} {calls}" for module, calls in node["modules"].items())
                console.print(f"{name}, {case}, {role}: {modules}\n", highlight=False)
