"""Creates the folder of a node from the cluster's answer to adding it."""

from __future__ import annotations

from pathlib import Path

from raftstate.client import MemberAdded
from raftstate.config import folder
from raftstate.config.settings import ClusterConfig, MemberConfig


def member_config(member: object) -> MemberConfig:
    """Return the settings of a member, as a client or a node's state describes it."""
    fields = "id", "name", "incarnation", "peer_address", "client_address"
    return MemberConfig(**{name: getattr(member, name) for name in fields})


def write_joiner(directory: Path, added: MemberAdded) -> Path:
    """Write DIRECTORY/node.toml for a node that was added or replaced, and allow it to start empty.

    Args:
        directory: the node's folder, checked by `folder.check_joinable` before the cluster was changed.
        added: the cluster's answer.

    Returns the path of node.toml. Raises `StorageError` if the disk failed.
    """

    config = ClusterConfig(
        cluster_id=added.cluster_id,
        members=tuple(map(member_config, added.members)),
        heartbeat_ms=added.heartbeat_ms,
        election_timeout_ms=added.election_timeout_ms,
        history_retention_s=added.history_retention_s,
    )
    return folder.write_joinable(directory, added.member.name, config)
