"""An agent's job goes on although its stored run has no step for a compaction."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate
from raftstate.testing import JobDriver
from tests.compat import held
from tests.compat.releases import FOLDER

pytest.importorskip("pydantic_ai", reason="needs the package pydantic_ai; see docs/development.md")

from tests.compat import compacted


@pytest.mark.gate
def test_a_replay_adds_no_step_for_a_past_compaction_but_stores_the_next(tmp_path: Path) -> None:
    folder = held.unpack(FOLDER / compacted.RELEASE / "compacted.tar.xz", tmp_path)
    with raftstate.connect(f"embedded:{folder}", timeout=60, keys=False) as store:
        job = store.queue(compacted.reply).job("job")
        job.send("approve pay call_pay", True)
        JobDriver().run(store, compacted.reply, skip=0)
        assert job.result(0) == "Done."
        assert compacted.effects == ["compact", "pay", "compact", "model"]
        timeline = job.timeline()
    assert [each.name for each in timeline if "compaction" in each.name] == ["compaction before model 3"]
    assert {each.kind for each in timeline}.isdisjoint({"changed", "held", "warning"})
