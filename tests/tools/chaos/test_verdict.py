"""The verdict on a run of real nodes finds every violation, and is "unknown" if there is too little
evidence."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from chaos.history import Operation, Recorder
from chaos.live.observer import Spell
from chaos.live.overload import Overload
from chaos.live.stage import Fault
from chaos.live.verdict import Fairness, Run, gaps_ms, judge
from tests.tools.chaos.good_runs import CUT_NS, END_NS, HEAL_NS, S, good_run, write


def test_a_good_run_is_valid_and_measured() -> None:
    verdict = judge(good_run())
    assert (verdict.valid, verdict.reasons) == (True, [])
    assert (verdict.both_acknowledged, verdict.lost, verdict.duplicated, verdict.violations) == (0, 0, 0, 0)
    [cut] = verdict.cuts
    assert (cut.invoked, cut.refused, cut.acknowledged) == (300, 300, 0)
    assert (cut.stepped_down_ms, cut.resumed_ms, verdict.minority_refused_ms) == (700, 1_003, 5)


def test_time_without_acknowledgements_at_the_start_or_end_counts_as_unavailable() -> None:
    refused = [write(1, "all", 0, S, "fail"), write(2, "all", 8 * S, 9 * S, "info")]
    served = [write(3, "all", 4 * S, 5 * S), write(4, "all", 5 * S, 6 * S)]
    assert gaps_ms(refused + served) == {"p50": 3_000, "p99": 5_000, "max": 5_000}
    assert gaps_ms(refused) == {"p50": 9_000, "p99": 9_000, "max": 9_000}


def test_a_silent_node_counts_as_the_leader_if_it_led_last() -> None:
    run = good_run()
    run.spells[0].to_ns = CUT_NS - S
    run.spells.insert(1, Spell("n1", "silent", 1, CUT_NS - S, HEAL_NS))
    assert [(cut.node, cut.stepped_down_ms) for cut in judge(run).cuts] == [("n1", None)]
    run.spells.insert(2, Spell("n1", "leader", 1, CUT_NS - S // 4, CUT_NS + S // 2))
    assert [(cut.node, cut.stepped_down_ms) for cut in judge(run).cuts] == [("n1", 500)]
    run.spells.append(Spell("n3", "leader", 2, CUT_NS - S // 5, END_NS))
    assert judge(run).cuts == []


def test_a_write_counts_as_unanswered_only_if_its_node_could_answer() -> None:
    run = good_run()
    for number, each in enumerate(run.operations, 1):
        each.invoke_order, each.end_order = number, len(run.operations) + number
    run.operations[10].outcome = run.operations[200].outcome = "info"
    run.unanswered = {11, 201}
    run.faults.append(Fault("pause", "n1", run.operations[190].invoke_ns, HEAL_NS))
    assert [cut.unanswered for cut in judge(run).cuts] == [1]


def acknowledged_by_the_minority(run: Run) -> None:
    run.operations[50].outcome = "ok"
    run.stored.append(run.operations[50].value)


def lost_a_write(run: Run) -> None:
    del run.stored[7]


def applied_a_write_twice(run: Run) -> None:
    run.stored.append(run.stored[0])


def applied_a_refused_write(run: Run) -> None:
    run.stored.append(run.operations[0].value)


def read_an_old_value(run: Run) -> None:
    last = run.operations[-1]
    stale = Operation(5_000, "read", last.key, None, last.invoke_ns + S, last.invoke_ns + 2 * S, "ok")
    run.operations.append(stale)


def counted_twice(run: Run) -> None:
    recorder = Recorder()
    recorder.end(recorder.invoke(1, "add", "c", 1, 0), "ok", 1)
    recorder.end(recorder.invoke(1, "read", "c", None, 2), "ok", 3, 2)
    run.counts = recorder.operations


def had_two_holders(run: Run) -> None:
    recorder = Recorder()
    recorder.end(recorder.invoke(1, "acquire", "l", None, 0), "ok", 1, 5)
    recorder.end(recorder.invoke(2, "acquire", "l", None, 2), "ok", 3, 6)
    recorder.end(recorder.invoke(1, "guard", "l", 5, 4), "ok", 5)
    run.locks = recorder.operations


def gave_out_a_revision_twice(run: Run) -> None:
    run.operations[-1].revision = run.operations[-2].revision = 7


def ended_with_nodes_that_differ(run: Run) -> None:
    run.agree = False


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (acknowledged_by_the_minority, "1 writes were acknowledged by a leader that was cut off"),
        (lost_a_write, "1 acknowledged writes are lost"),
        (applied_a_write_twice, "1 values were stored twice"),
        (applied_a_refused_write, "1 writes were refused, but stored"),
        (read_an_old_value, "have an illegal history"),
        (counted_twice, "have an illegal history"),
        (had_two_holders, "have an illegal history"),
        (gave_out_a_revision_twice, "1 revisions were given out twice"),
        (ended_with_nodes_that_differ, "the nodes differ"),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_each_violation_is_found(damage: Any, said: str) -> None:
    run = good_run()
    damage(run)
    verdict = judge(run)
    assert verdict.valid is False
    assert any(said in reason for reason in verdict.reasons), verdict.reasons


def overloaded_run(seen: Overload, refused: int) -> Run:
    """Return a run with ten plain calls during its overload. Others are refused before and after it."""
    plain = [write(n, "n2", CUT_NS + n, CUT_NS + S, "fail" if n <= refused else "ok") for n in range(1, 11)]
    before, after = write(20, "n2", 0, S, "fail"), write(21, "n2", HEAL_NS + 1, END_NS, "fail")
    by_library = write(22, "all", CUT_NS + S, HEAL_NS, "fail")
    return msgspec.structs.replace(
        good_run(),
        scenario="overload",
        operations=[before, *plain, by_library, after],
        stored=[each.value for each in plain if each.outcome == "ok"],
        faults=[Fault("overload", "", CUT_NS, HEAL_NS)],
        overloads=[seen],
    )


def test_an_overload_that_harms_nobody_is_valid() -> None:
    verdict = judge(overloaded_run(Overload(written=900, status_calls=4, status_answered=4), refused=5))
    assert (verdict.valid, verdict.reasons) == (True, [])
    assert verdict.fairness == Fairness(1, 900, 0, 4, 4, plain_calls=10, plain_served=5)


@pytest.mark.parametrize(
    ("seen", "refused", "said"),
    [
        (Overload(lock_kept=False), 0, "1 of 1 overloads cost a holder its lock"),
        (Overload(status_calls=4, status_answered=3), 0, "1 of 4 status calls failed under overload"),
        (Overload(), 6, "6 of 10 plain calls failed under overload"),
    ],
)
def test_harm_to_other_clients_fails_only_the_scenario_overload(
    seen: Overload, refused: int, said: str
) -> None:
    run = overloaded_run(seen, refused)
    verdict = judge(run)
    assert (verdict.valid, verdict.reasons) == (False, [said])
    among_others = judge(msgspec.structs.replace(run, scenario="everything"))
    assert (among_others.valid, among_others.fairness) == (True, verdict.fairness)


def test_a_run_with_too_little_evidence_is_unknown() -> None:
    run = good_run()
    run.operations = run.operations[200:]
    assert judge(run).valid is None
    run = good_run()
    run.faults = []
    assert judge(run).valid is None
    assert judge(msgspec.structs.replace(run, scenario="overload")).valid is None
    assert judge(msgspec.structs.replace(run, scenario="leader-pause")).valid is True
