"""Deploys, cancels, kills and restores keep the books right. The judge rejects books that are not."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from tests.system.ledger.cases import EDITS, FAULTS, KILL, Case, all_cases, quick_cases, sample
from tests.system.ledger.judge import HELD_FOR_GOOD, SOUND, Books, verdict
from tests.system.ledger.runner import Result, holds_compared, regressions, run_apart
from tests.system.ledger.shapes import SHAPES

SAGA = SHAPES["saga"]
CANCEL = Case(SAGA, fault="cancel at", place="wait a")
NAIVE = SHAPES["naive saga"]
TOLD = "'charge a' may not have been undone"
EVERYWHERE = {"logged": [TOLD], "timeline_errors": [TOLD], "on_home": [TOLD]}


def cases_named(*names: str) -> list[Case]:
    by_name = {case.name: case for case in all_cases()}
    return [by_name[name] for name in names]


def assert_none_is_wrong(cases: list[Case]) -> None:
    results = run_apart(cases, lanes=8, processes=1)
    verdicts = {name: each["verdict"] for name, each in results.items()}
    wrong = [f"{name} => {found}" for name, found in verdicts.items() if found.startswith("wrong")]
    assert not wrong, "\n".join([*wrong, "For a story, run: python -m tests.system.ledger --match NAME"])


@pytest.mark.sqlite
@pytest.mark.gate
def test_a_case_of_each_shape_edit_and_fault_keeps_the_books_right() -> None:
    assert_none_is_wrong(quick_cases(all_cases()))


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.timeout(1_200)  # on a busy machine, its many cases take longer than the usual limit
def test_a_share_of_all_cases_keeps_the_books_right() -> None:
    assert_none_is_wrong(sample(all_cases(), 19))


@pytest.mark.gate
@pytest.mark.sqlite
def test_cases_that_are_right_on_a_release_are_still_right() -> None:
    names = {
        "race | nest note slow 2 | deploy at wait end",
        "race in a task | un-nest note slow 2 | deploy at wait end",
        "pay run by position | nest note slow 2 | deploy at wait 0",
        "nested groups | kill and cancel before charge a",
        "inner steps | add a flaky step before charge a | deploy at the kill"
        " | kill and cancel long after charge a",
        "again beside a listener | kill and cancel before charge 0",
        "background | add a wait before charge a | deploy at wait a | cancel at wait a",
        "other carrier | rename the error of ship a | deploy at wait undone | cancel at wait undone",
    }

    results = run_apart([case for case in all_cases() if case.name in names], lanes=8, processes=1)

    assert {name for name, each in results.items() if each["verdict"] in SOUND} == names


@pytest.mark.gate
@pytest.mark.sqlite
def test_a_kill_hides_neither_a_struck_refund_nor_a_repeated_one() -> None:
    names = (
        "one handler | cancel, and kill as it lands, at ship a",
        "failed shipment | make a child of refund a | deploy at the kill | kill after refund a",
    )

    assert_none_is_wrong(cases_named(*names))


@pytest.mark.gate
@pytest.mark.sqlite
def test_a_lost_charge_is_named_although_another_task_s_handler_parks_the_job() -> None:
    name = "group | add a wait before charge b | deploy at the kill | kill and cancel after charge b"

    assert_none_is_wrong(cases_named(name))


@pytest.mark.gate
@pytest.mark.sqlite
def test_a_step_that_only_held_an_interrupted_payment_can_be_removed() -> None:
    cases = cases_named(
        "saga | un-nest charge a | deploy at the kill | kill long after charge a",
        "again | un-nest charge 1 | deploy at the kill | kill and cancel long after charge 1",
    )

    assert [each["verdict"] for each in run_apart(cases, lanes=2, processes=1).values()] == ["right"] * 2


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.case(194)
def test_a_restore_repeats_no_charge_of_a_child() -> None:
    assert_none_is_wrong(cases_named("call | restore at wait go"))


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.case(198)
def test_a_renamed_wait_loses_no_message() -> None:
    assert_none_is_wrong(cases_named("saga | rename wait a | deploy at wait a"))


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.case(199)
def test_a_retry_from_a_step_loses_no_message_of_send_or_add() -> None:
    assert_none_is_wrong(cases_named("from_step with send_or_add | retry at wait end"))


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.case(201)
def test_the_error_of_an_added_step_skips_no_refund_in_silence() -> None:
    assert_none_is_wrong(cases_named("trip | add a failing step before charge b | deploy at wait a"))


def test_there_are_thousands_of_cases_with_names_of_their_own() -> None:
    cases = all_cases()

    assert len({case.name for case in cases}) == len(cases) >= 2_000


def test_the_quick_cases_have_each_shape_edit_and_fault() -> None:
    cases = quick_cases(all_cases())

    assert {case.shape.name for case in cases} == set(SHAPES)
    assert {case.edit for case in cases} == {"", *EDITS}
    assert {case.fault for case in cases} == {"", *FAULTS}


def books(*effects: str, **facts: Any) -> Books:
    return Books({f"key {number}": effect for number, effect in enumerate(effects)}, **facts)


def cancelled(*effects: str, **facts: Any) -> Books:
    return books(*effects, is_cancelled=True, status="cancelled", **facts)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (books("charge a", "ship a"), "right"),
        (books("charge a", "refund a", was_held=True), "wrong: unchanged code is held"),
        (books("charge a", "charge a", "ship a"), "wrong: charge a twice"),
        (books("charge a", "charge a", "ship a", was_held=True), "wrong: charge a twice"),
        (books("charge a"), "wrong: a is neither shipped nor refunded"),
        (books("charge a", "ship a", "refund a"), "wrong: a is shipped and refunded"),
        (books("refund a"), "wrong: a is refunded without a charge"),
        (books("charge a", "ship a", **EVERYWHERE), f"wrong: it warns without a cause: {TOLD}"),
        (books(), "wrong: charge a is missing"),
        (books("buy fast", "buy slow"), "wrong: bought from both"),
        (books("charge a", "ship a", status="dead", error="Oops"), "wrong: the job is dead: Oops"),
        (books("charge a", "ship a", status="cancelled"), "wrong: the job is cancelled"),
        (books("charge a", "ship a", mishap="stuck: it hangs"), "wrong: stuck: it hangs"),
        (books("charge a", "ship a", accepted={1, 2}, read={1}, listed={2}), "right"),
        (
            books("charge a", "ship a", accepted={1, 2}, read={1}),
            "wrong: message 2 is neither read nor listed",
        ),
    ],
)
def test_the_judge_rejects_wrong_books(found: Books, expected: str) -> None:
    assert verdict(Case(SAGA), found) == expected


def test_no_shipment_may_begin_after_the_cancel() -> None:
    found = cancelled("charge a", "ship a", after_cancel=["ship a"])

    assert verdict(CANCEL, found) == "wrong: ship a began after the cancel"


def test_in_unchanged_code_a_warning_excuses_only_a_cancel_of_the_naive_program() -> None:
    found = cancelled("charge a", **EVERYWHERE)

    assert verdict(replace(CANCEL, shape=NAIVE), found) == "named"
    assert verdict(CANCEL, found) == "wrong: a is neither shipped nor refunded"
    assert verdict(Case(NAIVE), found) == "wrong: a is neither shipped nor refunded"


def test_a_cancel_is_a_cause_for_a_warning_only_if_no_handler_follows_it() -> None:
    handled = cancelled("charge a", "refund a", is_cancel_handled=True, **EVERYWHERE)

    assert verdict(CANCEL, cancelled("charge a", "ship a", **EVERYWHERE)) == "right"
    assert verdict(CANCEL, handled) == f"wrong: it warns without a cause: {TOLD}"


@pytest.mark.parametrize(
    ("case", "end", "status", "expected"),
    [
        (Case(SAGA, "rename", "charge a", "wait a"), "ship a", "done", "held"),
        (Case(SAGA, "rename", "charge a", "wait a"), "refund a", HELD_FOR_GOOD, "wrong"),
        (Case(SAGA, fault="kill after", place="charge a"), "ship a", "done", "wrong"),
        (Case(SAGA, deploy="wait a", fault="bug at", place="note a"), "ship a", "done", "wrong"),
        (Case(NAIVE, deploy="wait a", fault="bug at", place="note a"), "refund a", HELD_FOR_GOOD, "held"),
        (Case(NAIVE, deploy="wait a", fault="bug at", place="note a"), "ship a", HELD_FOR_GOOD, "wrong"),
    ],
)
def test_a_hold_needs_an_edit_that_a_rollback_takes_back_or_a_bug_whose_handler_pays(
    case: Case, end: str, status: str, expected: str
) -> None:
    assert verdict(case, books("charge a", end, was_held=True, status=status)).partition(":")[0] == expected


@pytest.mark.parametrize(
    ("deploy", "fault", "place", "expected"),
    [
        (KILL, "kill after", "charge a", "twice"),
        (KILL, "kill long after", "charge a", "wrong: charge a twice"),
        (KILL, "kill after", "ship a", "wrong: charge a twice"),
        ("wait a", "", "", "wrong: charge a twice"),
    ],
)
def test_a_renamed_payment_may_be_repeated_only_if_nothing_of_it_was_stored(
    deploy: str, fault: str, place: str, expected: str
) -> None:
    case = Case(SAGA, "rename", "charge a", deploy, fault, place)

    assert verdict(case, books("charge a", "charge a", "ship a", **EVERYWHERE)) == expected
    assert verdict(case, books("charge a", "charge a")).startswith("wrong")


def test_payments_in_no_fixed_order_may_be_held_but_not_repeated() -> None:
    case, paid = Case(SHAPES["late pay run by data"]), ("pay a", "pay b", "pay c")

    assert verdict(case, books(*paid, was_held=True)) == "held"
    assert verdict(case, books(*paid, "pay a", was_held=True)) == "wrong: pay a twice"


def test_a_note_may_be_repeated_only_under_a_new_name() -> None:
    found = books("charge a", "note a", "note a", "ship a")

    assert verdict(Case(SAGA, "make a child of", "note a", "wait a"), found) == "right"
    assert verdict(Case(SAGA, "nest", "note a", "wait a"), found) == "wrong: note a twice"


@pytest.mark.parametrize(
    "found",
    [
        *(cancelled("charge a", **EVERYWHERE | {place: []}) for place in EVERYWHERE),
        cancelled("charge a", **{place: ["charge a"] for place in EVERYWHERE}),
        cancelled("charge a", "charge b", **EVERYWHERE),
        cancelled("charge a", "charge a", **EVERYWHERE),
    ],
)
def test_the_log_the_timeline_and_home_must_all_name_each_step(found: Books) -> None:
    assert verdict(replace(CANCEL, shape=NAIVE), found).startswith("wrong")


@pytest.mark.parametrize(
    ("shape", "edited", "expected"),
    [
        ("race", "note fast 2", "excepted"),
        ("race", "note a", "wrong"),
        ("race with a stored winner", "note fast 2", "wrong"),
    ],
)
def test_only_an_edit_within_a_race_without_a_stored_winner_is_excepted(
    shape: str, edited: str, expected: str
) -> None:
    case = Case(SHAPES[shape], "add a step before", edited, "wait end")

    assert verdict(case, books("buy fast", "buy slow")) == f"{expected}: bought from both"


def results_of(cases: Sequence[Case], *verdicts: str) -> dict[str, Result]:
    return {
        case.name: Result(verdict=each, ledger=[], story=[])
        for case, each in zip(cases, verdicts, strict=True)
    }


@pytest.mark.parametrize(
    ("then", "now", "worse"),
    [
        (["right", "held", "right"], "named", [CANCEL]),
        (["right", "right", "wrong: why"], "named", []),
        (["right", "right", "right"], "held", []),
    ],
)
def test_a_case_is_worse_only_if_a_release_has_its_ledger_right_each_time(
    then: list[str], now: str, worse: list[Case]
) -> None:
    cases = [CANCEL]
    runs = (results_of(cases, each) for each in then)

    assert regressions(cases, results_of(cases, now), next(runs), lambda _: next(runs)) == worse


def test_the_holds_of_harmless_edits_are_counted_on_each_side() -> None:
    edits = ("rename", "charge a"), ("remove", "note a"), ("nest", "charge a")
    cases = [Case(SAGA, *edit, "wait a") for edit in edits]
    now, then = results_of(cases, "held", "right", "held"), results_of(cases, "right", "held", "held")

    assert holds_compared(cases, now, then) == (
        "1 cases went from right to held, and 1 back."
        " Of 2 with a harmless edit, 2 were held, and 1 are held now."
    )


@pytest.mark.gate
@pytest.mark.sqlite
def test_a_hold_does_not_hide_the_step_of_a_lost_try() -> None:
    name = "saga | rename charge a | deploy at the kill | kill and cancel after ship a"

    assert run_apart(cases_named(name), lanes=1, processes=1)[name]["verdict"] == "held"


@pytest.mark.gate
@pytest.mark.sqlite
def test_an_answer_spares_no_listener_beside_an_interrupted_payment() -> None:
    edit = "add a flaky step before charge a | deploy at the kill"

    assert_none_is_wrong(cases_named(f"background | {edit} | kill and cancel long after charge a"))
