"""`raftstate trust`: a state without damage serves again after its node had doubted it."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from raftstate.admin.offline.check import QUARANTINED, check
from raftstate.admin.offline.trust import trust
from raftstate.server.storage.state.generation import current_generation
from tests.admin.offline.folders import stopped
from tests.server.storage.log_regions import flip
from tests.support.commands import Run


def doubt(folder: Path) -> Path:
    generation = current_generation(folder / "data")
    assert generation is not None
    generation.distrust_file.write_text("table HOT has a row 54 of no known kind")
    return generation.distrust_file


@pytest.mark.gate
def test_a_state_without_damage_is_trusted_again(tmp_path: Path, run: Run) -> None:
    folder = stopped(tmp_path / "node")
    marker = doubt(folder)
    assert check(folder).pending == [QUARANTINED]
    done = run("trust", str(folder), "--json")
    found = json.loads(done.out)
    assert (done.code, found["ok"], found["pending"], found["trusted"]) == (0, True, [], True)
    assert not marker.exists()
    assert trust(folder)[1] is False  # there is nothing to lift any more


@pytest.mark.case(56)
def test_a_damaged_state_stays_in_quarantine(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    marker = doubt(folder)
    data = marker.with_name("data.mdb")
    flip(data, *(match.start() for match in re.finditer(b"key1", data.read_bytes())))
    report, is_lifted = trust(folder)
    assert [finding.part for finding in report.findings] == ["state"]
    assert not is_lifted
    assert marker.exists()
