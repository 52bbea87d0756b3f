"""A pytest plugin that runs the OpenAI Agents SDK's own tests of sessions on raftstate.

It replaces the SDK's `SQLiteSession`, which these tests use.
"""

from __future__ import annotations

import os
from pathlib import Path
from secrets import token_hex
from typing import Any

import agents
import pytest

import raftstate
from raftstate.integrations.openai_agents import RaftSession

EXCLUDED = {
    "inspects SQLite's connections and locks": [
        "close_closes_worker_thread_connections",
        "close_retries_quarantined_connection",
        "closes_retired_connections_before_the_next_allocation",
        "failed_add_items_releases_write_lock",
        "failed_clear_session_rolls_back",
        "failed_pop_item_releases_write_lock",
        "file_lock_is_shared_across_instances",
        "keeps_connections_of_live_worker_threads",
        "late_serialization_failure_rolls_back",
        "post_commit_cancellation_propagates_after_known_outcome",
        "reaps_connections_from_exited_worker_threads",
        "rollback_failure_evicts_connection",
    ],
    "writes rows to SQLite's tables": [
        "get_items_limit_skips_corrupt_newest_rows",
        "get_items_session_settings_limit_skips_corrupt_rows",
        "pop_item_preserves_falsey_non_null_rows",
        "pop_item_returns_none_after_dropping_only_corrupt_rows",
        "pop_item_skips_corrupt_most_recent",
        "pop_item_skips_middle_null_row",
    ],
    "closes the session; in raftstate, only the client can be closed": ["closed_rejects_empty_add_items"],
}
_store = raftstate.connect(os.environ["RAFTSTATE_TEST_URL"])


class Session(RaftSession):
    """A `RaftSession` with the arguments of `SQLiteSession`. The path of the database is part of its key."""

    def __init__(
        self, session_id: str, db_path: str | Path = ":memory:", session_settings: Any = None
    ) -> None:
        database = token_hex(8) if db_path == ":memory:" else db_path
        super().__init__(f"{database} {session_id}", _store, session_settings=session_settings)
        self.session_id = session_id

    def close(self) -> None:
        """Do nothing: the session has no resources of its own."""


agents.SQLiteSession = Session
agents.set_tracing_disabled(True)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the tests that only make sense with SQLite."""
    reasons = {f"test_sqlite_session_{name}": reason for reason, names in EXCLUDED.items() for name in names}
    for item in items:
        reason = reasons.get(item.name.partition("[")[0])
        if reason is not None:
            item.add_marker(pytest.mark.skip(reason=reason))


def pytest_unconfigure() -> None:
    """Close the store."""
    _store.close()
