"""Stores the last known members and the cluster's birth next to a node's data, for starts without a readable
state.

A node's settings list the members from the day they were written, and miss later ones. This list is only used
for addresses to ask, so an old one is better than none.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
import xxhash

from raftstate._util.logs import get_logger
from raftstate.errors import StorageError
from raftstate.server.machine.types import Birth, Member
from raftstate.server.raft.types import NONE
from raftstate.server.storage.files import durable_write

log = get_logger("raftstate.node.members.known")

FILE = "members"


class _Known(msgspec.Struct, array_like=True):
    cluster_id: int
    members: list[Member]
    birth: Birth | None = None
    called_by: int = NONE
    """See `ClusterIdentity.called_by`."""


_decode = msgspec.msgpack.Decoder(_Known).decode


def note_members(
    data_directory: Path,
    cluster_id: int,
    members: Sequence[Member],
    birth: Birth | None = None,
    called_by: int = NONE,
) -> None:
    """Store the members. `birth`: None keeps the stored one. If the disk fails, the node continues."""
    birth = birth or noted_birth(data_directory, cluster_id)
    content = msgspec.msgpack.encode(_Known(cluster_id, list(members), birth, called_by))
    content += xxhash.xxh3_64_digest(content)
    path = data_directory / FILE
    try:
        if not path.exists() or path.read_bytes() != content:
            durable_write(path, content)
    except (OSError, StorageError) as error:
        log.warning("members not noted", reason=str(error))


def noted_members(data_directory: Path, cluster_id: int) -> list[Member]:
    """Return the stored members; empty if there are none, or they are unreadable or from another cluster."""
    known = _read(data_directory, cluster_id)
    return [] if known is None else known.members


def noted_birth(data_directory: Path, cluster_id: int) -> Birth | None:
    """Return the stored birth of a cluster; None: it is unknown."""
    known = _read(data_directory, cluster_id)
    return None if known is None else known.birth


def noted_caller(data_directory: Path, cluster_id: int) -> int:
    """Return the node of another cluster because of which this one refused clients when it last ran."""
    known = _read(data_directory, cluster_id)
    return NONE if known is None else known.called_by


def _read(data_directory: Path, cluster_id: int) -> _Known | None:
    try:
        content = (data_directory / FILE).read_bytes()
        if xxhash.xxh3_64_digest(content[:-8]) != content[-8:]:
            return None
        known = _decode(content[:-8])
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None
    return known if known.cluster_id == cluster_id else None
