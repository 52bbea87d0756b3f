"""A small draw of what `make prove PART=values` checks."""

from __future__ import annotations

from collections import Counter

import pytest

import raftstate
from tests.system.values.changes import HARMLESS, check_change
from tests.system.values.sdks import SDKS, check_sdk


@pytest.mark.parametrize("package", SDKS)
def test_the_classes_of_an_sdk_come_back_and_make_the_same_requests(package, tmp_path):
    pytest.importorskip(package)
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db") as store:
        found = [*check_sdk(store, package, seed=1, classes=5, count=2)]
    assert [each for each in found if each[1] == "different"] == []
    assert Counter(outcome for _, outcome, _ in found)["same"] >= 4, found


@pytest.mark.gate
def test_no_change_of_a_class_changes_a_stored_value_and_allowed_ones_keep_it_readable():
    found = [*map(check_change, range(150))]
    assert [story for _, outcome, story in found if outcome == "different"] == []
    assert [story for change, outcome, story in found if outcome == "error" and change in HARMLESS] == []
    assert {outcome for _, outcome, _ in found} == {"same", "error"}
