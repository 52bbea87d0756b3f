"""Gives a time to the markers of deleted LangGraph threads, which 0.7.0 and earlier have left empty.

An empty marker refuses a late run like any other. But only one with a time is ever deleted.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.maintenance.langgraph_markers import change_markers, put_marker, time_in


async def migrate_markers(store: Store, timeout: Timeout) -> None:
    """Give the present time to the markers without one, so that they stay for 30 more days."""

    async def add_times(rows: Sequence[Row]) -> bool:
        changes = [
            Change((unmoved(row.key, row),), (put_marker(store, row.key, row.owner),))
            for row in rows
            if time_in(row) is None
        ]
        await commit_all(store, changes, timeout=timeout)  # refused if another program does this, too
        return bool(changes)

    await change_markers(store, add_times, timeout)
