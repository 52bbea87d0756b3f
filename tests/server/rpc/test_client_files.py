"""A node remembers the addresses of admitted connections, although gRPC doesn't tell which have ended."""

from __future__ import annotations

import pytest

from raftstate.server.rpc.budgets import files
from raftstate.server.rpc.budgets.rlimit import FILES_MAX


@pytest.mark.parametrize("still_open", [0, 500])
async def test_the_remembered_addresses_follow_the_open_connections_and_not_the_limit_of_files(
    monkeypatch: pytest.MonkeyPatch, still_open: int
) -> None:
    monkeypatch.setattr(files, "ENDED_MAX", 100)
    monkeypatch.setattr(files, "COUNT_S", 0)
    monkeypatch.setattr(files, "count_open_files", lambda: still_open)
    budget = files.ClientFiles(FILES_MAX)
    assert all(budget.admits(f"address {n}") for n in range(2_000))
    assert list(budget._admitted) == [f"address {n}" for n in range(1_900 - still_open, 2_000)]
