"""Restarts three nodes in turn under the load, and reads the store at the end.

The nodes reach each other directly. A proxy between them would accept the connections to a stopped node.
"""

from __future__ import annotations

import itertools
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

import raftstate
from chaos.restarts.calls import Etcd, Plain, open_channel
from chaos.restarts.load import Load
from chaos.restarts.notes import (
    ALL,
    FIRST,
    FOLLOWER,
    KINDS,
    LEADER,
    PREFIX,
    ROUND_TRIPS_MS,
    Change,
    Restart,
    Run,
)
from chaos.restarts.streams import changes_of
from chaos.restarts.verdict import judge, summary
from chaos.runner.scenario import Scenario
from chaos.runner.tolerance import TIMEOUT_S
from cluster.toxiproxy import HOST, Proxies
from raftstate.supervisor import SERVE_COMMAND, LocalCluster, free_ports

TURNS = (*KINDS, FOLLOWER, LEADER, FOLLOWER, FOLLOWER, LEADER)
CALM_S = 0.7
"""Between two restarts, so that the clients return to the last node."""
RUSH_S = 0.1
"""A node's clients stop pausing this long before its SIGTERM."""
STAGGER_S_MAX = 0.03
"""When all nodes stop, each gets its signal up to this much later. Watchers then flee to a stopping node."""
_POLL_S = 0.005


def play(
    folder: Path,
    *,
    seed: int,
    seconds: float,
    tell: Callable[[str], None],
    command: Sequence[str] = SERVE_COMMAND,
) -> Run:
    """Restart nodes for this long, and at least once in each way. `command`: runs a node."""
    run, draw = Run(seed), random.Random(seed)
    with (
        LocalCluster(folder / "nodes", nodes=3, port=0, etcd="json", command=command) as cluster,
        _distant_endpoints(cluster) as endpoints,
        raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store,
    ):
        gateways = dict(zip(endpoints[0], cluster.etcd_json_endpoints, strict=True))
        with closing(Load(run, store, endpoints, gateways)) as load:
            try:
                cluster.wait_for_leader()
                load.start()
                end_s = time.monotonic() + seconds
                for kind in itertools.cycle(TURNS):
                    time.sleep(CALM_S)
                    if len(run.restarts) >= len(KINDS) and time.monotonic() > end_s:
                        break
                    run.restarts.append(_restart(cluster, load, kind, draw))
                    tell(f"restart {kind}: {', '.join(run.restarts[-1].nodes)}")
                load.finish()
                run.stored = _read_history(store)
            except (raftstate.RaftstateError, grpc.RpcError, TimeoutError) as error:
                run.errors.append(f"the run broke off: {error!r}")
        run.errors += [f"{death.name} ended by itself: {death.cause}" for death in cluster.deaths()]
    return run


@contextmanager
def _distant_endpoints(cluster: LocalCluster) -> Iterator[dict[int, dict[str, str]]]:
    """Yield an address of each node for each round trip."""
    endpoints = {0: {node.name: node.endpoint for node in cluster.nodes}}
    with closing(Proxies(*free_ports(1))) as proxies:
        for round_trip_ms, node in itertools.product(filter(None, ROUND_TRIPS_MS), cluster.nodes):
            link, listen = (f"{round_trip_ms}ms", node.name), f"{HOST}:{free_ports(1)[0]}"
            proxies.add(link, listen, node.endpoint)
            proxies.slow([link], round_trip_ms, 0)
            endpoints.setdefault(round_trip_ms, {})[node.name] = listen
        yield endpoints


def _restart(cluster: LocalCluster, load: Load, kind: str, draw: random.Random) -> Restart:
    leader = cluster.wait_for_leader()
    followers = [node.name for node in cluster.nodes if node.name != leader]
    nodes = {FOLLOWER: [draw.choice(followers)], LEADER: [leader], ALL: [leader, *followers]}[kind]

    def stop(node: str, delay_s: float) -> None:
        time.sleep(delay_s)
        cluster.kill(node, signal.SIGTERM, timeout_s=TIMEOUT_S)

    load.stopping = nodes
    time.sleep(RUSH_S)
    with ThreadPoolExecutor() as pool:
        began_ns = time.monotonic_ns()
        list(pool.map(stop, nodes, [draw.uniform(0, STAGGER_S_MAX) for _ in nodes]))
        load.stopping, stopped_ns = (), time.monotonic_ns()
        client = Etcd if draw.random() < 0.5 else Plain
        serving_ns = max(pool.map(partial(_start, cluster, load, client), nodes))
    return Restart(kind, nodes, began_ns, stopped_ns, serving_ns)


def _start(cluster: LocalCluster, load: Load, client: type[Etcd | Plain], node: str) -> int:
    """Start a node, and write through it as soon as it says SERVING. Return when it said so."""
    cluster.restart(node)
    with open_channel(cluster.node(node).endpoint) as channel:
        check, end_s = health_pb2_grpc.HealthStub(channel).Check, time.monotonic() + TIMEOUT_S
        request = health_pb2.HealthCheckRequest()
        while check(request, timeout=TIMEOUT_S).status != health_pb2.HealthCheckResponse.SERVING:
            if time.monotonic() > end_s:
                raise TimeoutError(f"{node} did not say SERVING within {TIMEOUT_S:g} s of its start")
            time.sleep(_POLL_S)
        return load.put(FIRST, node, client(channel)).began_ns


def _read_history(store: raftstate.Client) -> list[Change]:
    """Return all puts of the run. Raises FailedPreconditionError unless they explain the keys' versions."""
    pairs = list(store.scan(prefix=PREFIX))
    newest, changes = max(pair.mod_revision for pair in pairs), []
    with store.watch(prefix=PREFIX, start_revision=1) as events:
        for event in events:
            changes += changes_of([event])
            if changes[-1].revision >= newest:
                break
    puts = sum(pair.version for pair in pairs)
    if puts != len(changes):
        raise raftstate.FailedPreconditionError(
            f"the keys have had {puts} puts, but a watch shows {len(changes)}"
        )
    return changes


SCENARIO = Scenario(
    help="stop and start the nodes in turn, under etcd's calls and ours, and under new watches",
    title="Planned restarts",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: [*run.restarts, *run.calls, *run.ends, *run.watchers],
    seconds=120.0,
)
