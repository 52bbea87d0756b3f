"""Notices that an etcd was restored from a snapshot that lacks what this client has seen.

A restored etcd keeps its cluster id, so only its contents show it:

- Its revision or its term is lower than one that the client has seen.
- It lacks the newest change of a key that the client has seen. That also shows after other clients have
  written so much that the revision has caught up, and after `--bump-revision`.

A member that lags behind looks the same, so only a linearizable read counts as proof.

The client checks after a timeout or a broken connection, after five seconds without an answer, and when an
answer looks too old. It can miss a restore if the revision has caught up, that newest change is compacted,
and its key is gone or has a newer value.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.transport import Method
from raftstate.engines.etcd.calls import RANGE, REVOKE
from raftstate.engines.etcd.markers import MARKERS_PREFIX
from raftstate.errors import WrongClusterError
from raftstate.pb.etcd import rpc_pb2 as etcd

Call = Callable[[Method[Any, Any], Any], Awaitable[Any]]
"""Sends a request to one member."""


class Seen(NamedTuple):
    """The highest revision and term that a client has seen, and the newest put: its key and revision."""

    cluster_id: int = 0
    revision: int = 0
    term: int = 0
    key: bytes = MARKERS_PREFIX
    key_revision: int = 0

    def is_ahead_of(self, header: etcd.Header) -> bool:
        """Return whether an answer of this cluster is older than what was seen."""
        is_older = header.revision < self.revision or header.raft_term < self.term
        return is_older and header.cluster_id == self.cluster_id


class History:
    """What a client has seen of its etcd. All its event loops share this."""

    def __init__(self) -> None:
        self.seen = Seen()
        self.loss = ""
        """How the client has noticed a restore; empty: it has not."""

    def note(self, header: etcd.Header, key: bytes = b"", key_revision: int = 0) -> None:
        """Remember an answer of the client's own cluster, perhaps with a key that the user may read.

        `key_revision`: when the key was put; 0: it is missing.
        """
        seen = self.seen
        if not header.cluster_id:
            return  # etcd's gRPC proxy has made it up, perhaps with a future revision
        if seen.cluster_id not in (0, header.cluster_id):
            return  # the tracker refuses this answer
        if not key or key_revision < seen.key_revision:
            key = seen.key
            key_revision = seen.key_revision
        revision = max(seen.revision, header.revision)
        term = max(seen.term, header.raft_term)
        self.seen = Seen(header.cluster_id, revision, term, key, key_revision)

    def raise_if_lost(self) -> None:
        """Raise `WrongClusterError` if the etcd has ever lacked something that this client had seen."""
        if self.loss:
            raise WrongClusterError(
                f"the etcd was restored from a snapshot, or has lost its data: {self.loss}. Check what is"
                " missing, and connect again"
            )

    async def verify(self, call: Call) -> None:
        """Check that a member has all that was seen. Raises `WrongClusterError` if not, and `RpcFailure`."""
        try:
            self.loss = await _find_loss(self.seen, call) or self.loss
        except RpcFailure as failure:
            # The user has read no key yet, or has lost the right to. Its own calls still need an answer.
            if failure.status is not StatusCode.PERMISSION_DENIED:
                raise
        self.raise_if_lost()


async def _find_loss(seen: Seen, call: Call) -> str:
    """Return what a member lacks; empty: nothing, as far as its history tells."""

    async def read(**options: Any) -> etcd.RangeResponse:
        found: etcd.RangeResponse = await call(
            RANGE, etcd.RangeRequest(key=seen.key, keys_only=True, **options)
        )
        return found

    # 1. Compare the revision and the term.
    found = await read(serializable=True)
    if seen.is_ahead_of(found.header):  # the member may only lag behind, so ask with a linearizable read
        found = await read()
    if seen.is_ahead_of(found.header) and found.header.revision >= seen.revision:
        # A member tells the term of the last entry that it has applied, which is old after it has received a
        # snapshot. This request changes nothing, because no lease has the id 0, but it is a new entry.
        try:
            await call(REVOKE, etcd.LeaseRequest(ID=0))
        except RpcFailure as failure:
            if failure.status is not StatusCode.NOT_FOUND:
                raise
        found = await read()
    if seen.is_ahead_of(found.header):
        return (
            f"this client has seen revision {seen.revision:,} in term {seen.term}, and the etcd is at"
            f" revision {found.header.revision:,} in term {found.header.raft_term}"
        )

    # 2. Look for the newest put that was seen. If its key has changed since, read the past.
    if found.header.cluster_id != seen.cluster_id or not seen.key_revision:
        return ""
    if not found.kvs or found.kvs[0].mod_revision > seen.key_revision:
        try:
            found = await read(serializable=True, revision=seen.key_revision)
        except RpcFailure as failure:
            if failure.status is StatusCode.OUT_OF_RANGE:
                return ""  # that revision is compacted
            raise
    if found.kvs and found.kvs[0].mod_revision == seen.key_revision:
        return ""
    return f"this client has seen a put at revision {seen.key_revision:,}, which is not in the etcd's history"
