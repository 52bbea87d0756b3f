"""Describes the Raft core and the applied state in the messages of `Cluster/Status`."""

from __future__ import annotations

from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol.alarms import AlarmKind
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.health import STOPPING
from raftstate.server.node.service import member_message
from raftstate.server.raft.roles import Role


def consensus_status(driver: Driver) -> cluster_pb2.StatusResponse:
    """Return the fields of a node's status that its driver knows. `LocalService` adds the others."""
    raft = driver.raw.raft
    applied = driver.applied
    member = applied.member(raft.id)
    alarms = [(limit.reason, limit.kind) for limit in driver.health.limits.values()]
    if driver.halted is not None:
        alarms.insert(0, (f"halted: {driver.halted}", AlarmKind.HALTED))
    return cluster_pb2.StatusResponse(
        role=cluster_pb2.ROLE_LEARNER if raft.is_learner else f"ROLE_{raft.state.name}",
        leader_id=raft.lead,
        commit_index=raft.raft_log.committed,
        first_log_index=raft.raft_log.first_index(),
        last_log_index=raft.raft_log.last_index(),
        last_log_term=raft.raft_log.last_entry_id().term,
        digest=applied.digest,
        machine_version=applied.machine_version,
        sessions=applied.sessions,
        compacted_revision=applied.compacted_revision,
        leases=applied.leases,
        members=map(member_message, applied.members),
        progress=peer_progress(driver),
        alarms=[reason for reason, _ in alarms],
        alarm_kinds=[kind for _, kind in alarms],
        short_of_space=driver.gate.is_short_of_space,
        quota_bytes=driver.gate.quota_bytes,
        disk=driver.disk.verdict,
        disk_wait_ms=driver.disk.wait_ns // 1_000_000,
        incarnation=member.incarnation if member is not None else 0,
        last_erase_index=applied.last_erase_index,
        confirmation_ms=driver.round_trips.confirmation_ns() // 1_000_000,
        stopping=STOPPING in driver.health.limits,
    )


def peer_progress(driver: Driver) -> list[cluster_pb2.PeerProgress]:
    """Return how far each follower has come. Only a leader knows that; on others the list is empty."""
    raft = driver.raw.raft
    if raft.state is not Role.LEADER:
        return []
    last = raft.raft_log.last_index()
    heard = driver.stalls.answering()
    return [
        cluster_pb2.PeerProgress(
            id=peer,
            match_index=item.match,
            next_index=item.next,
            state=item.state.name.lower(),
            recently_active=item.recent_active,
            lag_entries=max(0, last - item.match),
            lag_ms=driver.follower_lag_ns(item.match) // 1_000_000,
            round_trip_ms=round(driver.round_trips.to_ns(peer) / 1e6, 3),
            visibility_lag_ms=_to_ms(driver.lag.highest_ns(peer)),
            heard=peer in heard,
        )
        for peer, item in raft.tracker.visit()
        if peer != raft.id
    ]


def _to_ms(time_ns: int | None) -> float | None:
    return None if time_ns is None else round(time_ns / 1e6, 3)
