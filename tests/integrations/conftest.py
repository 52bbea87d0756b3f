"""Gives the tests the store that `python -m tests.integrations` has started, if there is one."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

import raftstate
from raftstate.client import AsyncClient
from raftstate.integrations._shared import retry
from tests.support.stores import emptied

pytest.register_assert_rewrite("tests.integrations.dialogues.both", "tests.integrations.dialogues.comparison")


@pytest.fixture
def url(url: str) -> str:
    shared = os.environ.get("RAFTSTATE_TEST_URL")
    return emptied(shared) if shared else url


@pytest.fixture
def silence(url: str, connect_options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function after which the nodes answer no request within the client's usual timeout.

    Writes then need a longer one, and a read is answered when it is sent again.
    """
    with raftstate.connect(url, **connect_options) as store:
        store.range(prefix="any")  # with keys, the first call sets up the store
    execute, read, refused = AsyncClient._execute, AsyncClient._read, set()

    async def slow_execute(
        self: AsyncClient, operation: Any, timeout: float | None, *, first: bool = False
    ) -> Any:
        if timeout is None:
            raise raftstate.IndefiniteError("the write was not answered within 5 s")
        return await execute(self, operation, timeout, first=first)

    async def slow_read(
        self: AsyncClient, method: Any, request: Any, timeout: float | None, *options: Any
    ) -> Any:
        if timeout is None and repr(request) not in refused:
            refused.add(repr(request))
            raise raftstate.NoLeaderError("the read was not answered within 5 s")
        return await read(self, method, request, timeout, *options)

    def begin() -> None:
        monkeypatch.setattr(retry, "_PAUSE_S", 0)
        monkeypatch.setattr(AsyncClient, "_execute", slow_execute)
        monkeypatch.setattr(AsyncClient, "_read", slow_read)

    return begin
