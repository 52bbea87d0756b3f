"""Tests the census and the verdict of the scenario `years`. The gate runs its short form as a step."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from collections import deque
from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.years import census, small
from chaos.years.command import chosen_parts
from chaos.years.looks import kind_of
from chaos.years.report import render
from chaos.years.verdict import STORE, Played, judge, judge_part, needs_round, summary
from raftstate.models.base.tuples import pack
from tests.system.docs.pages import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the census reads /proc")

ITEMS, BYTES = "items in Log._sizes", "bytes in the state file"
THREADS, MARKERS = "keys like langgraph/*/ended", "keys like langgraph-ended/*"
LEAK = [100, 200, 300, 400, 500, 600, 700, 800]


def played(values: list[int], figure: str = ITEMS, process: str = "n1", **fields) -> Played:
    censuses = [{STORE: {}} | {process: {figure: value}} for value in values]
    return Played(part="keys-nodes", repetitions=50, censuses=censuses, **{"done": {"puts": 100}} | fields)


def reasons(run: Played, *, counts_only: bool = False) -> list[str]:
    verdict = judge_part(run, counts_only=counts_only)
    assert verdict.valid == (not verdict.reasons)
    return verdict.reasons


def test_a_leak_is_named_with_its_process_and_its_slope() -> None:
    assert reasons(played(LEAK)) == ["n1: items in Log._sizes: +2 a repetition, to 800"]


def test_one_dip_does_not_hide_a_leak() -> None:
    values = [100, 200, 150, *range(400, 1_300, 100)]
    assert needs_round(played(values[:-1]), counts_only=False)
    assert reasons(played(values)) == ["n1: items in Log._sizes: +2 a repetition, to 1,200"]


@pytest.mark.parametrize(
    "values",
    [[900, 900, 900], [100, 200, 300, 400, 500, 500], [100, 140, 120, 130, 110], [100, 103, 106]],
    ids=["flat", "a late plateau", "noise", "less than a step"],
)
def test_a_part_plays_until_its_plateau_and_then_passes(values: list[int]) -> None:
    wanted = [needs_round(played(values[:count]), counts_only=False) for count in range(1, len(values) + 1)]
    assert wanted == [True] * (len(values) - 1) + [False]
    assert reasons(played(values)) == []


def test_a_part_ends_once_a_leak_is_certain() -> None:
    assert needs_round(played(LEAK[:-1]), counts_only=False)
    assert not needs_round(played(LEAK), counts_only=False)


def test_the_short_form_judges_no_bytes() -> None:
    growing = played([value * 10_000 for value in LEAK], BYTES, STORE)
    assert reasons(growing) == ["store: bytes in the state file: +20,000 a repetition, to 8,000,000"]
    assert reasons(growing, counts_only=True) == []


def test_markers_may_rise_but_must_be_gone_a_year_later() -> None:
    assert reasons(played(LEAK[:3], MARKERS, STORE, left={"keys like tick": 1})) == []
    assert reasons(played(LEAK[:3], MARKERS, STORE, left={MARKERS: 300})) == [
        f"store, a year later: {MARKERS}: +2 a repetition, to 300"
    ]


def test_other_keys_may_not_rise_even_if_they_are_gone_a_year_later() -> None:
    assert reasons(played(LEAK, THREADS, STORE, left={})) == [f"store: {THREADS}: +2 a repetition, to 800"]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"failed": {"puts": 50}, "errors": {"puts": "no room"}}, "puts failed 50 times of 150: no room"),
        ({"failed": {"members": 1}, "errors": {"members": "no"}}, "members failed 1 times of 1: no"),
        ({"broke_off": "n2 ended"}, "it broke off: n2 ended"),
    ],
)
def test_a_level_part_is_not_valid_if_its_work_has_failed(fields: dict, reason: str) -> None:
    assert reasons(played([1, 1, 1], **fields)) == [reason]


def test_a_part_with_too_few_rounds_is_not_valid() -> None:
    assert reasons(played([1])) == ["it ended after only 1 rounds"]
    assert reasons(Played(part="keys-nodes")) == ["it ended after only 0 rounds"]


def test_the_summary_and_the_report_show_leaks_and_skips() -> None:
    parts = [judge_part(each, counts_only=False) for each in (played(LEAK), Played(part="keys-tls"))]
    verdict = judge(parts, {"keys-postgres": "it is missing"}, counts_only=False, seconds=1)
    assert (verdict.valid, verdict.violations) == (False, 1)
    for text in (summary(verdict), render(verdict)):
        assert "n1: items in Log._sizes: +2 a repetition" in text
        assert "SKIPPED keys-postgres: it is missing" in text
    assert "<title>100; 200; 300; 400; 500; 600; 700; 800</title></polyline>" in render(verdict)
    assert judge([], {"keys-postgres": "it is missing"}, counts_only=False, seconds=1).valid is None


def test_the_report_has_a_colour_for_each_process() -> None:
    crowded = Played(part="models-nodes", censuses=[{f"process {n}": {} for n in range(12)}] * 3)
    verdict = judge([judge_part(crowded, counts_only=False)], {}, counts_only=False, seconds=1)
    assert "</span> process 11" in render(verdict)


@pytest.mark.parametrize(
    ("key", "kind"),
    [
        (pack(("queue", "tenant 7", "workers", "look")), "queue/*/workers/look"),
        (pack(("log", b"abc", "entry", 5)), "log/*/entry/*"),
        (b"lock/7/00ab", "lock/*"),
        (b"tick", "tick"),
    ],
)
def test_a_keys_kind_has_no_names(key: bytes, kind: str) -> None:
    assert kind_of(key) == kind


def test_each_limit_that_the_run_lowers_exists() -> None:
    for module, constants in small.CACHES.items():
        for name, value in constants.items():
            assert getattr(importlib.import_module(module), name) > value


def test_parts_are_chosen_by_either_half_of_their_names(capsys: pytest.CaptureFixture[str]) -> None:
    assert set(chosen_parts("tls,members,keys-sqlite")) == {"keys-tls", "members-nodes", "keys-sqlite"}
    assert main(["run", "years", "--only", "mongo"]) == 2
    assert main(["run", "folder", "--quick"]) == 2
    assert "no part is called 'mongo'" in capsys.readouterr().err


class Leaked:
    pass


class Recent:
    pass


class Holder:
    __module__ = "raftstate.planted"

    def __init__(self) -> None:
        self.by_name: dict[str, list[Leaked]] = {"only": []}
        self.recent: deque[Recent] = deque(maxlen=10_000)


@pytest.mark.gate
def test_the_census_finds_a_planted_leak_but_no_bounded_deque() -> None:
    holder = Holder()
    holder.by_name["only"] += [Leaked() for _ in range(100)]
    holder.recent += [Recent() for _ in range(100)]
    figures = census.take_census()
    planted = {name: count for name, count in figures.items() if "Holder." in name or __name__ in name}
    assert planted == {"items in Holder.by_name": 101, f"objects of {__name__}.Leaked": 100}


PLANT = """
import sys
if "chaos.years.play" in sys.orig_argv:
    from raftstate.client.api import kv
    from raftstate.client.async_client import AsyncClient

    kv.planted, put = [], AsyncClient.put
    AsyncClient.put = lambda *args, **named: kv.planted.append(None) or put(*args, **named)
"""


@pytest.mark.slow
def test_a_run_names_a_leak_that_is_planted_in_the_client(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(PLANT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    words = ["run", "years", "--only", "keys-sqlite", "--quick", "--json", "-", "--out", str(tmp_path)]
    done = subprocess.run([sys.executable, "-m", "chaos", *words], cwd=ROOT, capture_output=True, check=False)
    [rise, *_] = json.loads(done.stdout)["parts"][0]["rises"]
    assert (done.returncode, rise["figure"]) == (1, "items in raftstate.client.api.kv.planted")
