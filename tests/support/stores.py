"""The `store` fixture: a client of an empty store.

Tests that need a certain engine or server override `url`. Tests that need other arguments for `connect`
override `connect_options`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any

import pytest

import raftstate


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A SQLite file, because it takes the least CPU. The pass with keys uses a folder, so both get tested.

    That pass skips tests marked `in_clear`, so they get a folder here. So does the indirect parameter
    "embedded".
    """
    if request.config.getoption("on_postgres"):
        return request.getfixturevalue("postgres").new_url()
    wants_folder = request.node.get_closest_marker("in_clear") or getattr(request, "param", "") == "embedded"
    if wants_folder or request.config.getoption("with_keys"):
        return f"embedded:{tmp_path / 'store'}"
    return f"sqlite:///{tmp_path / 'store.db'}"


@pytest.fixture
def connect_options() -> dict[str, Any]:
    """The timeout outlasts any stall of the machine."""
    return {"timeout": 60}


@pytest.fixture
def store(request: pytest.FixtureRequest, url: str) -> raftstate.Client | raftstate.AsyncClient:
    """`async_store` for an `async def` test, else `sync_store`. A test that needs the other one names it."""
    return request.getfixturevalue("async_store" if iscoroutinefunction(request.function) else "sync_store")


@pytest.fixture
def sync_store(url: str, connect_options: dict[str, Any]) -> Iterator[raftstate.Client]:
    with raftstate.connect(url, **connect_options) as store:
        yield store


@pytest.fixture
async def async_store(url: str, connect_options: dict[str, Any]) -> AsyncIterator[raftstate.AsyncClient]:
    async with raftstate.connect_async(url, **connect_options) as store:
        yield store


def emptied(url: str) -> str:
    """Delete all keys of a store that several tests share, and return its URL."""
    with raftstate.connect(url, timeout=60) as store:
        store.delete("", prefix=True)
    return url
