"""A new file for each test."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftstate.engines.sqlite import cleanup, writer


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state.db"


@pytest.fixture
def url(path: Path) -> str:
    return f"sqlite:///{path}"


@pytest.fixture
def _quick_upkeep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "SWEEP_DELAY_MS", 0)
    monkeypatch.setattr(writer, "CLEANUP_S", 0.01)
