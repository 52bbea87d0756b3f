"""Settings for the tests of snapshots."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send the small states of these tests in many pieces."""
    monkeypatch.setattr("raftstate.server.node.snapshots.upload.CHUNK_BYTES", 700)
    monkeypatch.setattr("raftstate.server.node.snapshots.download.PULL_BYTES", 1_500)
    monkeypatch.setattr("raftstate.server.node.snapshots.download.AHEAD_BYTES", 3_000)
