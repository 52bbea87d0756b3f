"""Runs the migrations of all models. `upkeep` calls this, and so does a `forget` without keys."""

from __future__ import annotations

from raftstate.migrations.conversations import migrate_conversations
from raftstate.migrations.jobs import migrate_jobs
from raftstate.migrations.langgraph_markers import migrate_markers
from raftstate.models.base.store import Store, Timeout, refuse_missing_keys


async def migrate_models(store: Store, timeout: Timeout) -> None:
    """Bring the rows of all models into today's form. `timeout`: for each request.

    Raises ConfigError if the store is encrypted, and its client has no keys.
    """
    await refuse_missing_keys(store, timeout)
    await migrate_jobs(store, timeout)
    await migrate_conversations(store, timeout)
    await migrate_markers(store, timeout)
