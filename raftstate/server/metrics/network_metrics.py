"""The metrics of a node's connections: with clients, with the other nodes, and for snapshots."""

from __future__ import annotations

from collections.abc import Iterator

from raftstate.protocol.limits import FILES_FIELD, MEMORY_FIELD
from raftstate.server.metrics.metric_types import Found, Metric, Sources, all_in, counter, gauge, histogram

_CALL = ("grpc_type", "grpc_service", "grpc_method")


def _peers(sources: Sources) -> Iterator[int]:
    own = sources.driver.raw.raft.id
    return (member.id for member in sources.driver.applied.members if member.id != own)


def _code(status: str) -> str:
    """Return the name of a gRPC status as Go writes it."""
    return {"OK": "OK", "CANCELLED": "Canceled"}.get(status, status.title().replace("_", ""))


@counter("To")
def raftstate_network_peer_sent_bytes_total(p: Sources) -> Found:
    """Bytes sent to a peer."""
    return [((str(peer),), p.links.traffic[peer].sent_bytes) for peer in _peers(p)]


@counter("From")
def raftstate_network_peer_received_bytes_total(p: Sources) -> Found:
    """Bytes received from a peer."""
    return [((str(peer),), p.links.traffic[peer].received_bytes) for peer in _peers(p)]


@counter("To")
def raftstate_network_peer_sent_failures_total(p: Sources) -> Found:
    """Messages not sent to a peer, because there was no connection or its queue was full."""
    return [((str(peer),), p.links.traffic[peer].not_sent) for peer in _peers(p)]


@gauge("To")
def raftstate_network_peer_connected(p: Sources) -> Found:
    """1: both connections to the peer are up."""
    return [((str(peer),), int(p.links.connected(peer))) for peer in _peers(p)]


@counter()
def raftstate_network_client_grpc_received_bytes_total(p: Sources) -> Found:
    """Size of messages from clients, serialized."""
    return p.meter.received_bytes if p.meter is not None else None


@counter()
def raftstate_network_client_grpc_sent_bytes_total(p: Sources) -> Found:
    """Size of messages to clients, serialized."""
    return p.meter.sent_bytes if p.meter is not None else None


@counter(*_CALL)
def grpc_server_started_total(p: Sources) -> Found:
    """Calls started."""
    calls = p.meter.started if p.meter is not None else {}
    return [((kind.type, kind.service, kind.method), count) for kind, count in calls.items()]


@counter(*_CALL, "grpc_code")
def grpc_server_handled_total(p: Sources) -> Found:
    """Calls finished, by status code."""
    calls = p.meter.handled if p.meter is not None else {}
    return [
        ((kind.type, kind.service, kind.method, _code(status)), count)
        for (kind, status), count in calls.items()
    ]


@counter("reason")
def raftstate_server_access_refused_total(p: Sources) -> Found:
    """Requests refused for a wrong or missing token (unauthenticated), or a missing right
    (permission_denied).
    """
    return [((reason,), count) for reason, count in (p.meter.refusals if p.meter is not None else {}).items()]


@gauge()
def raftstate_server_clients(p: Sources) -> Found:
    """About how many clients are connected. Each connection to the gRPC port counts as one."""
    return p.status.clients if p.gate is not None else None


@gauge()
def raftstate_server_clients_max(p: Sources) -> Found:
    """How many clients the node's limit of open files allows."""
    return p.status.clients_max if p.gate is not None else None


@gauge()
def raftstate_server_client_memory_used_bytes(p: Sources) -> Found:
    """Memory that the streams and the large calls of all clients hold or have reserved."""
    return p.status.client_memory_used_bytes if p.gate is not None else None


@gauge()
def raftstate_server_client_memory_max_bytes(p: Sources) -> Found:
    """The setting client_memory_bytes."""
    return p.status.client_memory_bytes if p.gate is not None else None


@counter("limit")
def raftstate_server_clients_refused_total(p: Sources) -> Found:
    """Calls and streams that were refused or closed at a limit: open_files or client_memory_bytes."""
    if p.gate is None:
        return None
    return [((FILES_FIELD,), p.gate.files.refused), ((MEMORY_FIELD,), p.gate.memory.refused)]


@histogram(*_CALL)
def grpc_server_handling_seconds(p: Sources) -> Found:
    """Duration of unary calls within the node."""
    times = p.meter.seconds if p.meter is not None else {}
    return [((kind.type, kind.service, kind.method), times[kind].snapshot()) for kind in times]


@gauge()
def raftstate_network_snapshot_send_inflights_total(p: Sources) -> Found:
    """Followers that are receiving a snapshot."""
    return p.driver.snapshots.sender.under_way


@gauge()
def raftstate_network_snapshot_send_inflights(p: Sources) -> Found:
    """The same as raftstate_network_snapshot_send_inflights_total."""
    return p.driver.snapshots.sender.under_way


@histogram()
def raftstate_network_snapshot_send_total_duration_seconds(p: Sources) -> Found:
    """Duration of sending a snapshot, until the follower has installed it."""
    return p.driver.snapshots.sender.sent_seconds.snapshot()


# Etcd's name. Prometheus' client requires that counters end in _total.
@gauge()
def raftstate_network_snapshot_send_failures(p: Sources) -> Found:
    """Snapshots that this node failed to send since it started."""
    return p.driver.snapshots.sender.failed


@counter()
def raftstate_network_snapshot_send_failures_total(p: Sources) -> Found:
    """The same as raftstate_network_snapshot_send_failures."""
    return p.driver.snapshots.sender.failed


@histogram()
def raftstate_network_snapshot_receive_total_duration_seconds(p: Sources) -> Found:
    """Duration of receiving a snapshot, until this node has installed it."""
    return p.driver.snapshots.receiver.installed_seconds.snapshot()


@gauge()
def raftstate_network_snapshot_receive_failures(p: Sources) -> Found:
    """Snapshots that this node failed to receive or install since it started."""
    return p.driver.snapshots.receiver.given_up


@counter()
def raftstate_network_snapshot_receive_failures_total(p: Sources) -> Found:
    """The same as raftstate_network_snapshot_receive_failures."""
    return p.driver.snapshots.receiver.given_up


NETWORK: tuple[Metric, ...] = all_in(vars())
