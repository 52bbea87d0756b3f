"""Deploys, cancels, kills and restores keep the books right. The judge rejects books that are not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from tests.system.ledger.cases import EDITS, FAULTS, Case, all_cases, quick_cases, sample
from tests.system.ledger.judge import Books, verdict
from tests.system.ledger.runner import Result, regressions, run_apart
from tests.system.ledger.shapes import SHAPES

SAGA = SHAPES["saga"]
CANCEL = Case(SAGA, fault="cancel at", place="wait a")
CANCEL_WITH_OPTION = Case(SAGA, fault="cancel at", place="wait a", has_option=True)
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

    assert {name: each["verdict"] for name, each in results.items()} == dict.fromkeys(names, "right")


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

    assert_none_is_wrong(cases_named(name, f"{name} | with the option"))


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
    assert {case.fault for case in cases if case.has_option} == {each for each in FAULTS if "cancel" in each}


def books(*effects: str, **facts: Any) -> Books:
    return Books({f"key {number}": effect for number, effect in enumerate(effects)}, **facts)


def cancelled(*effects: str, **facts: Any) -> Books:
    return books(*effects, is_cancelled=True, status="cancelled", **facts)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (books("charge a", "ship a"), "right"),
        (books("charge a", "refund a", was_held=True), "held"),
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


def test_only_the_option_forbids_a_shipment_after_the_cancel() -> None:
    found = cancelled("charge a", "ship a", after_cancel=["ship a"])

    assert verdict(CANCEL, found) == "right"
    assert verdict(CANCEL_WITH_OPTION, found) == "wrong: ship a began after the cancel"


def test_in_unchanged_code_a_warning_excuses_only_a_cancel_without_the_option() -> None:
    found = cancelled("charge a", **EVERYWHERE)

    assert verdict(CANCEL, found) == "named"
    assert verdict(CANCEL_WITH_OPTION, found) == "wrong: a is neither shipped nor refunded"
    assert verdict(Case(SAGA), found) == "wrong: a is neither shipped nor refunded"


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
    assert verdict(CANCEL, found).startswith("wrong")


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


@pytest.mark.parametrize(
    ("then", "worse"), [(["right", "right", "right"], [CANCEL]), (["right", "right", "wrong: why"], [])]
)
def test_a_case_is_worse_only_if_a_release_has_it_right_each_time(then: list[str], worse: list[Case]) -> None:
    def results(cases: Sequence[Case], found: str) -> dict[str, Result]:
        return {case.name: Result(verdict=found, ledger=[], story=[]) for case in cases}

    cases, verdicts = [CANCEL, CANCEL_WITH_OPTION], iter(then)

    assert regressions(cases, results(cases, "held"), lambda left: results(left, next(verdicts))) == worse
