from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate.server.storage.state.state import StateStore
from tests.server.machine.program import PROGRAM
from tests.server.storage.log_loop import HeldCommits, Loop
from tests.server.storage.snapshot_helpers import new_state


@pytest.fixture
def sender(tmp_path: Path) -> Iterator[StateStore]:
    store = new_state(tmp_path / "sender")
    yield store
    store.close(clean=False)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    state = StateStore.create(tmp_path, map_bytes=1 << 28)
    yield state
    state.close(clean=False)


@pytest.fixture
def lagging(tmp_path: Path) -> Iterator[StateStore]:
    """A state that lags behind the sender's."""
    store = new_state(tmp_path / "node", PROGRAM[:3])
    yield store
    store.close(clean=False)


@pytest.fixture
def loop(tmp_path: Path) -> Iterator[Loop]:
    made = Loop(tmp_path / "log")
    yield made
    made.close()


@pytest.fixture
def held(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> HeldCommits:
    return loop.hold_commits(monkeypatch)
