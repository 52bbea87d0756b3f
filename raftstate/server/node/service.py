"""The types that a node and the gRPC services (`raftstate.server.rpc`) exchange, besides a store's data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum

import msgspec

from raftstate.pb.v1 import cluster_pb2
from raftstate.server.machine.types import KeyValue, Member

TIMEOUT_S_DEFAULT = 5.0
"""The timeout of a request if its client did not give one."""

STALENESS_MS_DEFAULT = 50
"""The maximum age of a bounded read if its client did not give one."""


class ReadConsistency(IntEnum):
    """The required freshness of a read. The numbers are those of Consistency on the wire."""

    LINEARIZABLE = 0
    """Includes every write acknowledged before the read began."""
    BOUNDED = 1
    """Includes every write acknowledged before (now - max_staleness_ms)."""
    LOCAL = 2
    """Includes everything that this node has applied, and all that it knew to be committed when it started.
    The age is unknown.
    """


def member_message(member: Member) -> cluster_pb2.Member:
    """Convert a member record to the wire's form."""
    message = cluster_pb2.Member(**msgspec.structs.asdict(member))
    message.promote = member.learner and member.promote
    return message


@dataclass(frozen=True, slots=True)
class WatchSpec:
    """The request for a watch on the changes to start <= key < end (None: no end)."""

    watch_id: int
    start: bytes
    end: bytes | None
    start_revision: int
    """0: begin with changes applied after the watch is created."""
    prev_kv: bool = False
    progress_notify: bool = False
    no_put: bool = False
    no_delete: bool = False


class WatchEvent(msgspec.Struct, frozen=True):
    """A change to a key. `kv`: the new pair; for a deletion, only the key and, as `mod_revision`, the
    revision. `prev_kv`: the previous pair, if it was requested, existed and is not compacted.
    """

    is_delete: bool
    kv: KeyValue
    prev_kv: KeyValue | None = None


@dataclass(frozen=True, slots=True)
class WatchEnd:
    """A watch has ended, on request (no `error`) or because of an error. `compacted_revision`: if the
    revision was compacted, the first one from which a watch can begin.
    """

    watch_id: int
    error: Exception | None = None
    compacted_revision: int = 0


class WatchNews(msgspec.Struct, frozen=True):
    """The news of a stream's watches at one moment, in this order."""

    revision: int
    """The revision applied by this node at that moment."""
    applied_index: int
    created: Sequence[tuple[int, int]] = ()
    """(watch id, first revision whose changes will follow)."""
    events: Sequence[tuple[Sequence[int], Sequence[WatchEvent]]] = ()
    """(watch ids, events for all of them), ordered by revision for each watch."""
    progress: Sequence[int] = ()
    """Watches that have received all their events up to `revision`."""
    ended: Sequence[WatchEnd] = ()
