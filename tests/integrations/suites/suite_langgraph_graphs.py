"""A pytest plugin that runs LangGraph's own graph tests with raftstate's saver, store and cache.

They take the place of some variants of its fixtures. Tests with other variants, or with none, are left out.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.integrations.langgraph import AsyncRaftSaver, RaftCache, RaftSaver, RaftStore

os.environ.update(NO_DOCKER="true", LANGSMITH_TRACING="false")

URL = os.environ["RAFTSTATE_TEST_URL"]
REPLACED = {
    "sync_checkpointer": ("sqlite", "sqlite_aes"),
    "async_checkpointer": ("sqlite_aio",),
    "sync_store": ("in_memory",),
    "async_store": ("in_memory",),
    "cache": ("sqlite",),
}
MAY_FAIL = {
    "tests/test_pregel_async.py::test_imp_exception[": "it fails with LangGraph's SQLite saver, too",
    "::test_imp_nested[": "it expects a task to end within 10 ms",
}
TWO_WRITERS = "tests/test_delta_channel_update_in_flight.py"
"""Its tests update a thread during a run. Other savers branch the thread then; we refuse the second write."""


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Don't import files that use none of the fixtures: some need servers, or more packages."""
    if collection_path.match("test_*.py"):
        text = collection_path.read_text()
        return not any(name in text for name in REPLACED)
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep the tests that get raftstate."""

    def is_ours(item: pytest.Item) -> bool:
        given = item.callspec.params if hasattr(item, "callspec") else {}
        return {given[name] in ours for name, ours in REPLACED.items() if name in given} == {True}

    items[:] = filter(is_ours, items)
    for item in items:
        for name, reason in MAY_FAIL.items():
            if name in item.nodeid:
                item.add_marker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=False))
        if item.nodeid.startswith(TWO_WRITERS):
            item.add_marker(pytest.mark.xfail(reason="two writers", raises=raftstate.ConflictError))


@pytest.fixture(scope="session")
def raftstate_client() -> Iterator[raftstate.Client]:
    with raftstate.connect(URL) as client:
        yield client


@pytest.fixture(autouse=True)
def on_raftstate(raftstate_client: raftstate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Empty the store, and replace what LangGraph's fixtures call."""
    raftstate_client.delete("", prefix=True)
    makers = {
        "conftest_checkpointer.SqliteSaver.from_conn_string": lambda path: RaftSaver(raftstate_client),
        "conftest._checkpointer_sqlite_aio": lambda: AsyncRaftSaver(URL),
        "conftest._store_memory": lambda: RaftStore(raftstate_client),
        "conftest.SqliteCache": lambda path: RaftCache(raftstate_client),
    }
    for name, make in makers.items():
        monkeypatch.setattr(f"tests.{name}", make)
