"""Plays the named scenarios on real nodes. Each one would lose acknowledged writes if the rules were
weaker."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.proofs.prove.events import Player
from tests.proofs.prove.schedules import SCENARIOS


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    [
        name if name == "environment-lost-disk" else pytest.param(name, marks=pytest.mark.prove)
        for name in SCENARIOS
    ],
)
async def test_no_acknowledged_write_is_lost(name: str, tmp_path: Path) -> None:
    player = Player(tmp_path, SCENARIOS[name], 1, print)
    try:
        _, verdict = await player.play()
        assert verdict.valid, verdict.reasons
    finally:
        player.cluster.close()
