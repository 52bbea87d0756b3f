"""The record of a simulation replaces the one before, and the next simulation uses new seeds."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.sim.run import ledger

FIGURES = {"seeds": 5, "hours": 0.08, "violations": 0}


def test_only_the_newest_run_is_kept_and_no_seed_is_used_twice(tmp_path: Path) -> None:
    path = tmp_path / "ledger" / "sim.jsonl"
    assert ledger.next_seed(path) == ledger.FIRST_SEED
    ledger.record(path, ledger.FIRST_SEED, FIGURES, "abc1")
    assert ledger.next_seed(path) == ledger.FIRST_SEED + 5
    ledger.record(path, 7, FIGURES, "abc2")  # a run with a chosen seed
    assert ledger.next_seed(path) == ledger.FIRST_SEED + 5
    run = json.loads(path.read_text())
    assert run.keys() == {"date", "commit", "machine", "seed_base", "next_seed", *FIGURES}
    assert (run["commit"], run["seed_base"]) == ("abc2", 7)


def test_the_error_about_an_invalid_record_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "sim.jsonl"
    path.write_text("")
    assert ledger.next_seed(path) == ledger.FIRST_SEED
    path.write_text('{"seeds": 3}\n')
    with pytest.raises(ValueError, match=r"sim\.jsonl is not a recorded run"):
        ledger.next_seed(path)
