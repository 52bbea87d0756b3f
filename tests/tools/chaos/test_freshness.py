"""The verdict on bounded reads, mirrors and watches, and the lag in the report."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.live.command import summary
from chaos.live.freshness import NodeReads, Writes
from chaos.live.readers import KINDS, Watched
from chaos.live.timeline import Answers, draw
from chaos.live.verdict import judge, judge_readers
from tests.tools.chaos.reports import MS, NODES, Page, page_of, read, read_run, write


def test_a_node_that_falls_behind_without_hiding_it_is_valid() -> None:
    verdict = judge(read_run())
    assert (verdict.valid, verdict.reasons) == (True, [])
    assert verdict.readers[0] == NodeReads(
        node="n1",
        bounded=10,
        bounded_refused=0,
        bounded_stale=0,
        mirrored=10,
        mirrored_stale=0,
        first_stale_ms=None,
        events=5,
        missed=0,
        repeated=0,
        misplaced=0,
        lag_ms={"p50": 596, "p99": 1300, "max": 1300},
        timely_share=0.4,
    )
    assert (
        "  at n1: 10 bounded reads and 10 of a mirror, 0 stale; 5 events, 0 missed, 0 repeated;"
        " lag under 50 ms for 40 %, at most 1.3 s"
    ) in summary(verdict).splitlines()


@pytest.mark.parametrize(
    ("value", "at_ms", "is_stale"),
    [
        pytest.param(None, 10, False, id="the bound reaches back before the run"),
        pytest.param(None, 150, False, id="absent, at the bound"),
        pytest.param(None, 151, True, id="absent, past the bound"),
        pytest.param(1, 250, False, id="overwritten, at the bound"),
        pytest.param(1, 251, True, id="overwritten, past the bound"),
        pytest.param(3, 900, True, id="acknowledged last, but stored earlier"),
        pytest.param(2, 900, False, id="an unknown write is not owed"),
        pytest.param(4, 900, False, id="an unknown write may show"),
        pytest.param(5, 900, True, id="never stored"),
        pytest.param(6, 900, True, id="of another key"),
    ],
)
def test_a_read_must_include_the_writes_acknowledged_before_its_invoke_minus_its_bound(
    value: int | None, at_ms: int, is_stale: bool
) -> None:
    operations = [write(n, "n2", 0, 100 * n, "info" if n in (4, 5) else "ok") for n in range(1, 7)]
    for each in operations[:5]:
        each.key = "x"
    seen = Writes(operations, [1, 3, 2, 4, 6]).judge("n1", [read("x", value, at_ms, 50, "bounded")], [])
    assert seen.stale == is_stale


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("bounded", "1 bounded reads at n1 were older than they said"),
        ("mirror", "1 reads of the mirror at n1 were older than it said"),
    ],
)
def test_a_stale_read_fails_the_run(kind: str, reason: str) -> None:
    run = read_run()
    run.reads.insert(0, read("r5", None, 2900, 50, kind))
    verdict = judge(run)
    assert (verdict.valid, verdict.reasons) == (False, [reason])
    assert "1, first at 2.9 s" in Page(page_of(run)).text


@pytest.mark.parametrize(
    ("watched", "wrong"),
    [
        (Watched("n1", None, [1, 5, 7, 8]), "missed by"),
        (Watched("n1", None, [1, 5, 6, 7]), "missed by"),
        (Watched("n1", None, [1, 5, 6, 5, 7, 8]), "repeated by"),
        (Watched("n1", None, [1, 6, 5, 7, 8]), "out of place in"),
        (Watched("n1", None, [1, 2, 5, 6, 7, 8]), "out of place in"),
        (Watched("n1", 5, [6, 7, 8]), ""),
        (Watched("n1", 5, [7, 8]), "missed by"),
        (Watched("n1", 1, [5, 6], removed_ns=4000 * MS), ""),
        (Watched("n1", 1, [5, 7], removed_ns=4000 * MS), "missed by"),
    ],
)
def test_a_watch_must_receive_each_stored_value_once_and_in_order(watched: Watched, wrong: str) -> None:
    run = read_run()
    watched.arrivals_ns = [0] * len(watched.values)
    run.watches[0] = watched
    verdict = judge(run)
    assert verdict.reasons == ([f"1 events were {wrong} the watch at n1"] if wrong else [])
    assert verdict.valid is (not wrong)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("field", "value"), [("outcome", "fail"), ("bound_ns", 5000 * MS)])
def test_reads_that_are_refused_or_claim_nothing_prove_nothing(kind: str, field: str, value: object) -> None:
    run = read_run()
    for each in run.reads:
        if (each.node, each.consistency) == ("n2", kind):
            setattr(each, field, value)
    verdict = judge(run)
    assert verdict.valid is None
    assert verdict.reasons == ["too few bounded reads or reads of the mirror at n2 were current at the end"]


def test_reads_in_a_cut_only_count_once_the_others_have_acknowledged_a_write() -> None:
    run = read_run()
    run.scenario = "split-brain"
    assert judge_readers(run)[1] == []
    run.reads[0].invoke_ns = 2700 * MS
    assert judge_readers(run)[1] == [
        "too few bounded reads or reads of the mirror began at n1 beside writes in a cut"
    ]


def test_the_lag_is_drawn_at_the_acknowledgement_on_the_scale_of_the_line() -> None:
    run = read_run()
    page = page_of(run)
    assert ["n1", "10", "0", "10", "0", "5", "0", "40 %", "596 ms", "1.3 s"] in Page(page).rows
    assert 'style="bottom:42.5%">lag 50 ms' in page
    run.watches[0] = Watched("n1", None, [5], [2850 * MS])
    timeline = draw(run, Answers(run), 0, run.length_ns)
    assert timeline.lanes[0].highest_lag == "M0 0H467V-42H483V0H1000V0Z"
    assert f'd="{timeline.lanes[0].highest_lag}"' in page_of(run)
    assert "lag up to 50 ms" in dict(timeline.moments)[2800 * MS]


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.case(136)
def test_real_nodes_serve_no_stale_read_through_a_partition(tmp_path: Path) -> None:
    for _ in range(3):  # a busy machine may leave the verdict unknown; a violation is never retried
        code = main(["run", "split-brain", "--seconds", "1", "--seed", "1", "--out", str(tmp_path)])
        if code != 2:
            break
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    assert code == 0, verdict["reasons"]
    assert [each["node"] for each in verdict["readers"]] == NODES
    [cut] = verdict["cuts"]
    # Its readers have stayed with it. Those that move to another node are served.
    assert verdict["readers"][NODES.index(cut["node"])]["bounded_refused"]
