"""Runs the migrations of all models. `upkeep` calls this. A `forget` without keys needs only some."""

from __future__ import annotations

from raftstate.migrations.conversations import delete_left_notes, migrate_conversations
from raftstate.migrations.files import migrate_files
from raftstate.migrations.jobs import migrate_jobs
from raftstate.migrations.langgraph_items import migrate_items
from raftstate.migrations.langgraph_markers import migrate_markers
from raftstate.models.base.store import Store, Timeout, refuse_missing_keys


async def migrate_models(store: Store, timeout: Timeout) -> None:
    """Bring the rows of all models into today's form. `timeout`: for each request.

    Raises ConfigError if the store is encrypted, and its client has no keys.
    """
    await refuse_missing_keys(store, timeout)
    await migrate_jobs(store, timeout)
    await migrate_conversations(store, timeout)
    await migrate_files(store, timeout)
    await migrate_markers(store, timeout)
    await migrate_items(store, timeout)


async def delete_left_copies(store: Store, timeout: Timeout) -> None:
    """Run the migrations that remove stale rows with owners' data. Raises as `migrate_models`."""
    await refuse_missing_keys(store, timeout)
    await migrate_jobs(store, timeout, is_thorough=False)
    await delete_left_notes(store, timeout)
