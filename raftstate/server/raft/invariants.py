"""Invariants of a node, checked at every `Ready`, in production too. Those of the storage are checked when
there is work for it, and at every tick.

May live here: checks of one state, alone or against the previous hard state. They cost a few comparisons.
Tests check what needs a proof or a view of the whole cluster. A violation is a bug of ours, or storage that
has lost data, so the node must stop. If a single message contradicts the state, its handler raises.

      boundary <= applied <= applying <= committed <= last index (a pending snapshot is ahead of `applied`)
      term and commit index never fall; a vote given in a term stays given     (Raft paper, figure 2)
      a leader follows itself, and no peer is known to have entries it lacks   (Raft paper, 5.4)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.errors import InvariantError
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, HardState

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft


def check(raft: Raft, before: HardState) -> None:
    """Check the current state of `raft`, also against `before`, the last hard state that was handed out.

    Raises:
        InvariantError: an invariant is violated. The message names it, with both numbers.
    """
    log = raft.raft_log
    last = log.last_index()
    if not log.applied <= log.applying <= log.committed <= last:
        raise InvariantError(
            f"node {raft.id}: out of order: applied {log.applied}, applying {log.applying}, "
            f"committed {log.committed}, last index {last}"
        )
    if before.commit != log.committed or before.term != raft.term or before.vote != raft.vote:
        _check_progress_of_time(raft, before)
    if raft.state is Role.LEADER:
        _check_leader(raft, last)


def check_storage(raft: Raft) -> None:
    """Check that the storage has all entries that the node relies on. Raises `InvariantError`."""
    log = raft.raft_log
    last = log.unstable.offset - 1
    if log.unstable.snapshot is None and log.storage.first_index() > log.applied + 1:
        raise InvariantError(
            f"node {raft.id}: the log begins at {log.first_index()}, but only {log.applied} is applied: "
            "what lies between is lost"
        )
    # With unstable entries, a write that replaces the end of the storage may have shortened it.
    if not log.unstable.entries and log.unstable.snapshot is None and log.storage.last_index() < last:
        raise InvariantError(
            f"node {raft.id}: entry {last} was stored, but the storage ends at {log.storage.last_index()}"
        )


def _check_progress_of_time(raft: Raft, before: HardState) -> None:
    if raft.term < before.term:
        raise InvariantError(f"node {raft.id}: the term fell from {before.term} to {raft.term}")
    if raft.raft_log.committed < before.commit:
        raise InvariantError(
            f"node {raft.id}: the commit index fell from {before.commit} to {raft.raft_log.committed}"
        )
    if raft.term == before.term and before.vote not in (NONE, raft.vote):
        raise InvariantError(
            f"node {raft.id}, term {raft.term}: the vote changed from {before.vote} to {raft.vote}"
        )


def _check_leader(raft: Raft, last: int) -> None:
    if raft.lead != raft.id:
        raise InvariantError(f"node {raft.id} leads term {raft.term}, but takes {raft.lead} for its leader")
    for node_id, progress in raft.tracker.progress.items():
        if not 0 <= progress.match < progress.next or progress.match > last:
            raise InvariantError(
                f"node {raft.id}: of node {node_id} match is {progress.match}, next {progress.next}; "
                f"the last index is {last}"
            )
