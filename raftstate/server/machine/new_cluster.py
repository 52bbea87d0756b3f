"""Turns the remains of a cluster that has lost its majority for good into the state of a new cluster.

The lost nodes may have assigned revisions, and with them lock tokens, that this state does not know. And the
last entries of its log may contain other writes than theirs under the same revisions. So old revisions are
unreliable, and none may be assigned again:

- The new cluster continues `REVISION_STEP` above the last revision that this state knows.
- Everything before is compacted. So a read at an old revision, or a watch that resumes from one, gets an
  error instead of silently missing changes.

The history rows have to be deleted before the step (`end_history`, then sweeps), because all readers rely
on changes without gaps from the compacted revision on.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raftstate.errors import InvariantError
from raftstate.server.machine.compaction import pending
from raftstate.server.machine.machine import conf_state_of
from raftstate.server.machine.rows.hot_rows import (
    META_KEY,
    SWEEP_KEY,
    TIMES_KEY,
    SweepProgress,
    meta_row,
    read_meta,
    sweep_row,
)
from raftstate.server.machine.rows.layout import ChangeKind, change_key, change_row
from raftstate.server.machine.rows.tables import Table, WriteTables
from raftstate.server.machine.types import Member

REVISION_STEP = 1 << 45
"""More than the lost nodes can have assigned since this one last heard from them: 200,000 revisions per
second for five years. 63 bits have room for 260,000 such steps, and 255 of them remain exact in the
floating-point numbers that some JSON readers use.
"""


def end_history(tables: WriteTables) -> None:
    """Compact at a new, empty latest revision. Sweeps then delete everything except the changes that made the
    current keys.

    Args:
        tables: a transaction. Load the `Machine` again after it.
    """
    meta = read_meta(tables)
    revision = meta.revision + 1
    _put_nothing(tables, revision)
    meta = msgspec.structs.replace(meta, revision=revision, compacted_revision=revision)
    tables.put(Table.HOT, META_KEY, meta_row(meta))


def begin_new_cluster(tables: WriteTables, cluster_id: int, members: Sequence[Member]) -> None:
    """Make this the state of a new cluster with other members. Keys, leases and sessions stay. Ids of former
    members are not used again. The new cluster gets a founding id of its own when it first has a leader.

    Args:
        tables: a transaction. Load the `Machine` again after it.
        cluster_id: 64 random bits.
        members: the new cluster's members. Those that are not learners vote.

    Raises `InvariantError` if history rows are left.
    """
    meta = read_meta(tables)
    if meta.compacted_revision != meta.revision or pending(tables, meta.compacted_revision):
        raise InvariantError(f"the history up to revision {meta.revision} was not swept")
    revision = meta.revision + REVISION_STEP
    tables.delete(Table.CHANGES, change_key(meta.revision, 0))
    _put_nothing(tables, revision)
    tables.put(Table.HOT, SWEEP_KEY, sweep_row(SweepProgress(revision + 1, 0, revision)))
    tables.delete(Table.HOT, TIMES_KEY)
    meta = msgspec.structs.replace(
        meta,
        cluster_id=cluster_id,
        revision=revision,
        compacted_revision=revision,
        conf_state=conf_state_of(members),
        members=list(members),
        revision_ms=0,
        birth=None,
        last_member_id=max(meta.last_member_id, *(member.id for member in (*meta.members, *members))),
    )
    tables.put(Table.HOT, META_KEY, meta_row(meta))


def _put_nothing(tables: WriteTables, revision: int) -> None:
    row_key = change_key(revision, 0)
    row, _ = change_row(row_key, ChangeKind.NOTHING, b"", b"", (0, 0, 0), (0, 0))
    tables.put(Table.CHANGES, row_key, row)
