"""Sends the clients of a stopping node to the other nodes, a few at a time.

A client that moves costs its next node as much as ten renewals. If a fleet moved at once, its leases could
end meanwhile. So the node accepts nobody new, ends its streams one by one, and forwards for the rest.
"""

from __future__ import annotations

import asyncio

from raftstate._util.logs import get_logger
from raftstate.errors import NoLeaderError
from raftstate.pb.v1 import cluster_pb2
from raftstate.server.node.health import STOPPING
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.server import RpcServer
from raftstate.server.rpc.watch import LEADER_SILENT_MS_MAX

DRAIN_S_MAX = 15.0
"""Half of the time that the manual gives a node to stop."""
PAUSE_S_MIN, PAUSE_FRACTION = 0.005, 0.1
"""The pause after each stream: this fraction of the time that the last write took. So a busy cluster gets
fewer newcomers.
"""
HEAD_START_S = 0.1
"""The first streams end without a pause, so that a node with few clients stops at once."""
END_S_MAX = 0.5
"""How long the last streams get to end."""
CHECK_S = 0.1
"""How often the node checks that the others can take its clients."""

log = get_logger("raftstate.server.serving")


async def drain(service: LocalService, rpc: RpcServer, hurry: asyncio.Event) -> None:
    """Return when the node has no streams left, its clients have nowhere to go, or `hurry` is set."""
    service.driver.health.limit(STOPPING, "it is stopping", may_lead=False, as_last_resort=True)
    count = len(_streams(rpc))
    if not count or not _others_serve(service, set()):
        return
    log.info("sending the clients away (a second signal cuts this short)", node=service.name, streams=count)
    rpc.stop_accepting()
    ends = _end_streams(service, rpc), _until_others_fail(service), hurry.wait()
    tasks = [asyncio.create_task(each, name="raftstate-drain") for each in ends]
    try:
        done, _ = await asyncio.wait(tasks, timeout=DRAIN_S_MAX, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
    for task in done:
        task.result()
    left = _streams(rpc)
    outcome = "not all clients were sent away" if left else "all clients have left"
    log.info(outcome, node=service.name, streams=len(left))
    if hurry.is_set():
        for caller in left:
            _send_away(caller)


def _streams(rpc: RpcServer) -> list[Caller]:
    return [caller for caller in rpc.gate.streaming if not caller.is_in_line]


async def _end_streams(service: LocalService, rpc: RpcServer) -> None:
    loop = asyncio.get_running_loop()
    due_s, callers = loop.time() - HEAD_START_S, _streams(rpc)
    end_s = due_s + DRAIN_S_MAX
    while callers:
        caller = callers.pop()
        if caller in rpc.gate.streaming:
            _send_away(caller)
            pause_s = max(PAUSE_S_MIN, PAUSE_FRACTION * service.driver.requests.took_ns / 1e9)
            due_s += min(pause_s, (end_s - due_s) / (len(callers) + 1))
            await asyncio.sleep(due_s - loop.time())
    end_s = loop.time() + END_S_MAX
    while _streams(rpc) and loop.time() < end_s:  # noqa: ASYNC110 - a node stops once
        await asyncio.sleep(PAUSE_S_MIN)


def _send_away(caller: Caller) -> None:
    caller.end_stream(NoLeaderError("this node is stopping"))


async def _until_others_fail(service: LocalService) -> None:
    stopping: set[int] = set()
    while _others_serve(service, stopping):
        for raw in await service.peer_status.ask_all(CHECK_S):
            status = cluster_pb2.StatusResponse.FromString(raw)
            if status.stopping:
                stopping.add(status.header.node_id)
        if _others_serve(service, stopping):
            await asyncio.sleep(CHECK_S)


def _others_serve(service: LocalService, stopping: set[int]) -> bool:
    """Return whether this node can forward, and the cluster keeps a majority without it and these nodes."""
    driver = service.driver
    voters = driver.applied.conf_state.voters
    staying = driver.housekeeping.connected().intersection(voters) - stopping
    has_leader = service.leader_silent_ms < LEADER_SILENT_MS_MAX * service.timing.stretch
    return driver.running and has_leader and 2 * len(staying) > len(voters)
