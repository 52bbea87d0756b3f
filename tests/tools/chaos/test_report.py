"""Tests the report on a run of real nodes: its texts and numbers, and that it is safe to open."""

from __future__ import annotations

import re

import pytest

from chaos.live.command import summary
from chaos.live.observer import Spell
from chaos.live.report import render
from chaos.live.stage import Fault
from chaos.live.timeline import Answers, Bar, describe_fault, draw
from chaos.live.verdict import judge
from cluster.interface import around, between
from tests.tools.chaos.reports import MS, NODES, Page, one_cut, page_of, write

HOSTILE = """<script src="http://example.com">'"&</script>"""


@pytest.mark.gate
def test_the_page_begins_with_the_faults_and_the_results() -> None:
    page = Page(page_of(one_cut()))
    assert page.text.startswith(
        "Valid cuts, seed 7, 6.0 s The leader was cut off while clients wrote on both sides:"
        " none of 5 acknowledged writes was lost, and no cut-off leader acknowledged a new write."
        " 0 of 5 acknowledged writes were lost"
        " 0 of 3 writes to a cut-off leader were acknowledged"
        " 2 of 2 writes to the other nodes were, meanwhile"
        " 600 ms at most until a cut-off leader stepped down or its cut ended"
        " 800 ms at most until the others acknowledged writes again"
    )


def test_the_page_has_a_row_for_each_cut_and_for_the_time_after_it() -> None:
    rows = Page(page_of(one_cut())).rows
    assert ["n1, at 2.0 s", "3", "0", "0", "2", "1", "500 ms", "600 ms", "2 of 2", "800 ms"] in rows
    assert ["n1, at 4.0 s", "50 ms", "120 ms", "0 of 1"] in rows


def test_events_that_never_happened_are_shown_as_missing() -> None:
    run = one_cut()
    run.operations = [each for each in run.operations if each.node == "n1" and each.value != 8]
    run.spells = [each for each in run.spells if each.node != "n1" or each.term == 1]
    rows = Page(page_of(run)).rows
    assert ["n1, at 2.0 s", "3", "0", "0", "2", "1", "500 ms", "600 ms", "0 of 0", "not at all"] in rows
    assert ["n1, at 4.0 s", "not before the end", "not before the end", "0 of 1"] in rows


def test_the_page_has_the_command_that_repeats_the_run() -> None:
    text = Page(page_of(one_cut())).text
    assert (
        "Links cut by a proxy Again python -m chaos run cuts --seed 7 Beside this page verdict.json" in text
    )


def test_a_lane_shows_the_faults_and_the_roles_of_a_node() -> None:
    run = one_cut()
    cut_off, other, *_ = draw(run, Answers(run), 0, run.length_ns).lanes
    assert cut_off.faults == [Bar(33.33, 33.33, "named", "cut off")]
    assert [(bar.label, bar.more) for bar in cut_off.roles] == [
        ("leader", "term 1"),
        ("candidate", ""),
        ("follower", ""),
    ]
    assert other.faults == []
    assert other.roles[-1] == Bar(45.0, 55.0, "leader", "leader", "term 2")
    assert cut_off.counts == {"acknowledged": 2, "refused": 2, "unknown": 1}


def test_acknowledgements_before_a_cut_are_drawn_before_it() -> None:
    run = one_cut()
    run.faults[0].from_ns = 2_030 * MS
    run.operations = [write(1, "n1", 2_020, 9)]
    lane = draw(run, Answers(run), 0, run.length_ns).lanes[0]
    cut_at = round(1000 * 2_030 / 6_000)
    assert re.fullmatch(rf"M0 0H\d+V-100H{cut_at}V0.*Z", lane.acknowledged)


def test_a_write_that_is_acknowledged_in_a_cut_is_marked_only_if_it_began_before() -> None:
    run = one_cut()
    run.operations = [write(1, "n1", 1_990, 30), write(2, "n2", 1_990, 30), write(3, "n1", 3_000, 5)]
    assert "<b>cut off</b><b>, 1 acknowledged that began before</b>" in page_of(run)
    timeline = draw(run, Answers(run), 0, run.length_ns)
    assert [lane.begun_before for lane in timeline.lanes] == ["M0 0H333V-100H350V0H1000V0Z", "", ""]
    assert "1 acknowledged (1 began before the cut)" in dict(timeline.moments)[2_000 * MS]


def test_times_that_were_not_observed_are_explained_in_words() -> None:
    run = one_cut()
    assert summary(judge(run)).endswith("; it led for 600 ms of the cut, others went on after 800 ms")
    run.spells[0].to_ns = 1_990 * MS
    run.operations = [each for each in run.operations if each.node == "n1"]
    assert summary(judge(run)).endswith(
        "; it was not seen to lead during the cut, others acknowledged no write begun in the cut"
    )
    assert "not seen to lead" in Page(page_of(run)).text


def test_a_claim_to_lead_counts_if_the_node_was_silent_when_it_was_cut_off() -> None:
    run = one_cut()
    run.spells[:1] = [
        Spell("n1", "leader", 1, 0, 1_500 * MS),
        Spell("n1", "leader", 1, 2_300 * MS, 2_600 * MS),
    ]
    assert "it led for 600 ms of the cut" in summary(judge(run))


def test_the_time_that_a_leader_goes_on_after_the_heal_is_not_counted() -> None:
    run = one_cut()
    run.spells[0].to_ns = run.length_ns
    [cut] = judge(run).cuts
    assert cut.to_ms < run.length_ns / MS
    assert cut.stepped_down_ms == cut.to_ms - cut.from_ms


def test_a_lost_write_comes_first() -> None:
    run = one_cut()
    run.stored.remove(6)
    page = Page(page_of(run))
    assert page.text.startswith("Not valid cuts, seed 7, 6.0 s The leader was cut off")
    assert "the store broke its promise: 1 acknowledged writes are lost. 1 of 5" in page.text


def test_a_run_with_too_little_evidence_is_unknown_with_the_reason() -> None:
    run = one_cut()
    run.scenario = "split-brain"
    page = Page(page_of(run))
    assert page.text.startswith("Unknown split-brain")
    assert "was lost, but this is no proof: too few writes were begun on the smaller side" in page.text


def test_all_reasons_are_listed() -> None:
    run = one_cut()
    run.stored.remove(6)
    run.agree = False
    text = Page(page_of(run)).text
    assert (
        "are lost. 1 acknowledged writes are lost the nodes differ after all faults were undone 1 of 5"
        in text
    )


def test_a_run_without_faults_has_a_page() -> None:
    run = one_cut()
    run.faults, run.fault_counts = [], {}
    text = Page(page_of(run)).text
    assert "Nothing was done to the cluster while clients wrote to 3 nodes: none of 5 acknowledged" in text
    assert "cut off" not in text


def test_the_summary_distinguishes_leaders_from_other_nodes() -> None:
    run = one_cut()
    run.faults.append(Fault("partition", "n3", 4500 * MS, 5000 * MS, around("n3", NODES)))
    run.faults.append(Fault("partition", "", 5000 * MS, 5500 * MS, between(["n3"], ["n1", "n2"])))
    run.fault_counts = {"partition": {"installed": 3}}
    assert "The leader was cut off, a node was cut off and the network was split while" in page_of(run)


@pytest.mark.gate
def test_many_kinds_of_faults_are_counted_together() -> None:
    run = one_cut()
    run.fault_counts |= {"kill": {"installed": 2}, "pause": {"installed": 3, "skipped": 1}}
    assert "The leader was cut off, a node was killed twice and a node was paused 3 times while" in page_of(
        run
    )
    run.fault_counts |= {"power cut": {"installed": 4}}
    assert "10 faults of 4 kinds hit the cluster while clients wrote" in page_of(run)


def test_text_from_a_run_is_escaped() -> None:
    run = one_cut()
    run.scenario = run.faults_by = run.faults[0].kind = HOSTILE
    run.fault_counts, run.skipped = {HOSTILE: {"skipped": 1}}, {HOSTILE: HOSTILE}
    run.nodes = [HOSTILE, *NODES]
    run.operations.append(write(9, HOSTILE, 3000, 10, "info"))
    run.spells.append(Spell(HOSTILE, HOSTILE, 1, 0, 6000 * MS))
    run.faults.append(Fault(HOSTILE, HOSTILE, 3000 * MS, 4000 * MS))
    page = Page(page_of(run, command=HOSTILE))
    assert page.tags.isdisjoint({"script", "img", "iframe"})
    assert page.text.count(HOSTILE) > 5
    assert not any("example.com" in link for link in page.links)


def test_no_link_leads_outside() -> None:
    run = one_cut()
    run.length_ns = 30_000 * MS
    source = page_of(run)
    page = Page(source)
    inside = {link.removeprefix("#") for link in page.links if link.startswith("#")}
    assert inside
    assert inside <= page.ids
    assert page.links - {f"#{name}" for name in inside} == {"verdict.json"}
    assert not re.search(r"//|url\(|@import", source)


@pytest.mark.slow
def test_half_an_hour_on_five_nodes_takes_a_few_megabytes() -> None:
    nodes = [f"n{number}" for number in range(1, 6)]
    length_ms = 30 * 60_000
    run = one_cut()
    run.nodes, run.length_ns, run.spells = nodes, length_ms * MS, []
    run.operations = [
        write(at_ms, side, at_ms, at_ms % 97, ("ok", "ok", "fail", "info")[at_ms // 100 % 4])
        for at_ms in range(0, length_ms - 100, 300)
        for side in (*nodes, "all")
    ]
    run.faults = [
        Fault("partition", node, at_ms * MS, (at_ms + 6000) * MS, around(node, nodes))
        for at_ms, node in zip(range(2000, length_ms - 6000, 8000), nodes * 100, strict=False)
    ]
    for node in nodes:
        for at_ms in range(0, length_ms, 3000):
            role = ("leader", "follower", "candidate", "silent")[at_ms // 3000 % 4]
            run.spells.append(Spell(node, role, at_ms // 12_000, at_ms * MS, (at_ms + 2990) * MS))
    verdict = judge(one_cut())
    page = render(run, verdict, scenario="", command="", files=[])
    assert 500_000 < len(page) < 5_000_000


@pytest.mark.parametrize(
    ("fault", "told"),
    [
        (Fault("partition", "n1", 0, 1, around("n1", NODES)), ["cut off", "", ""]),
        (
            Fault("partition", "", 0, 1, between(["n1"], ["n2", "n3"])),
            ["cut off", "cut off from n1", "cut off from n1"],
        ),
        (Fault("bridge", "", 0, 1, between(["n1"], ["n2"])), ["cut off from n2", "cut off from n1", ""]),
        (Fault("one-way cut", "", 0, 1, [("n1", "n2")]), ["can't reach n2", "doesn't hear n1", ""]),
        (Fault("one-way cut", "n1", 0, 1, [("n2", "n1"), ("n3", "n1")]), ["doesn't hear n2, n3", "", ""]),
        (Fault("slow links", "", 0, 1, between(["n1"], ["n2"])), ["slow links", "slow links", ""]),
        (Fault("kill", "n2", 0, 1), ["", "killed", ""]),
        (Fault("power cut", "", 0), ["power cut", "power cut", "power cut"]),
    ],
    ids=lambda value: value.kind if isinstance(value, Fault) else "",
)
def test_a_fault_is_marked_on_each_affected_node(fault: Fault, told: list[str]) -> None:
    assert [describe_fault(fault, node, NODES) for node in NODES] == told
