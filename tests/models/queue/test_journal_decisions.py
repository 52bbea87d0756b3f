"""The journal's bookkeeping and its decisions, without a store or an event loop."""

from dataclasses import dataclass

import pytest

from raftstate.models.base.change import Change, unmoved
from raftstate.models.queue.run.journal.decisions import (
    batch_length,
    judge_absence,
    judge_early,
    must_save_order,
)
from raftstate.models.queue.run.journal.order import CUT, OTHER, OWN, Entry, Order
from raftstate.models.queue.run.journal.record import Record
from raftstate.protocol.operations import Put


@dataclass
class Open:
    key: str
    is_own: bool = False
    waits: bool = False
    must_be_listed: bool = False


def record_of(*entries: Entry, made: str = "", former=()) -> Record:
    record = Record(Order(b"order", entries), Order(b"former", former))
    for key in made.split():
        record.note_call(key, is_own=False)
    return record


def own(key: str) -> Entry:
    return Entry(key, {key: OWN})


@pytest.mark.parametrize(
    ("listed", "open_calls", "is_inner", "expected"),
    [
        ({"a": OWN}, [Open("new", is_own=True)], False, (True, False)),
        ({"a": OWN}, [Open("new")], False, (False, False)),
        ({"a": OTHER}, [Open("new", is_own=True)], False, (False, False)),
        ({"a": OWN}, [Open("new", is_own=True)], True, (True, True)),
        ({"a": OWN, "loser": CUT}, [Open("loser", is_own=True)], False, (False, True)),
    ],
    ids=["own task elsewhere", "own task free", "other task", "within a step", "cancelled last time"],
)
def test_an_absence_is_certain_or_expected(listed, open_calls, is_inner, expected):
    record = record_of(entry := Entry("a", listed))
    record.reach(entry)
    assert judge_absence(record, entry, open_calls, [each.key for each in open_calls], is_inner) == expected


@pytest.mark.parametrize(("new", "is_expected"), [(["failed"], True), (["failed", "added"], False)])
def test_a_step_that_runs_again_explains_an_absence_unless_a_call_was_added(new, is_expected):
    entry = Entry("a", {"a": OTHER, "failed": OTHER})
    record = record_of(entry, Entry("failed", {}, True), made=" ".join(new))
    assert judge_absence(record, entry, [*map(Open, new)], new, False).is_expected == is_expected


@pytest.mark.parametrize(
    ("others", "is_race", "misses_own_call", "is_overdue", "verdict"),
    [
        ([], True, True, False, "remove"),
        ([Open("step")], False, False, False, "stay"),
        ([Open("step")], False, False, True, "overtake"),
        ([Open("step"), Open("wait", waits=True)], True, False, True, "stay"),
        ([Open("wait", waits=True)], False, True, False, "overtake"),
        ([Open("wait", waits=True)], True, False, False, "overtake"),
        ([Open("wait", waits=True)], True, True, True, "stay and park"),
    ],
)
def test_an_early_call_waits_for_new_steps_and_for_a_winner(
    others, is_race, misses_own_call, is_overdue, verdict
):
    assert judge_early(others, is_race, misses_own_call, is_overdue) == verdict


@pytest.mark.parametrize(
    ("call", "has_unsaved", "is_shared", "is_stored", "must"),
    [
        (Open("a"), True, False, False, False),
        (Open("a", waits=True), True, False, False, True),
        (Open("a", waits=True), True, False, True, False),
        (Open("a"), True, True, True, True),
        (Open("a"), False, True, True, False),
        (Open("a", waits=True), False, True, True, True),
        (Open("a", must_be_listed=True), False, False, True, True),
    ],
)
def test_the_order_is_saved_if_a_later_run_needs_it(call, has_unsaved, is_shared, is_stored, must):
    record = record_of()
    if has_unsaved:
        record.append("earlier")
    record.note_call("a", is_own=True)
    assert must_save_order(record, [call], is_shared, is_stored) == must


def test_results_share_a_commit_and_the_end_of_a_wait_does_not():
    small, large = (Change((), (Put(b"k", bytes(size)),)) for size in (1, 300_000))
    wait = Change((unmoved(b"k", None),), small.operations)
    batches = [small] * 21, [small, small, wait], [wait, small], [large, large], [large + large, small]
    assert [*map(batch_length, batches)] == [20, 2, 1, 1, 1]


def test_a_replay_that_leaves_the_order_keeps_its_rest():
    record = record_of(own("a"), own("b"), own("c"))
    assert record.pass_own("a")
    record.give_up(False, [])
    assert (record.order.entries, record.former.order.entries) == ([own("a")], [own("b"), own("c")])
    assert (record.unreplayed(), record.is_passed) == (["b", "c"], False)
    assert [put.key[:5] for put in record.puts()] == [b"forme", b"order"]


def test_a_removed_call_stays_removed_and_an_overtaken_one_may_still_come():
    record = record_of(former=[own("a"), own("b"), own("c"), own("d")], made="b d")
    former = record.former
    assert not former.advance(2)
    former.remove_missing(2)
    assert (former.advance(2), former.advance(4)) == (True, False)
    former.overtake(4)
    former.rewind()
    later = record_of(former=former.order.entries, made="b d")
    assert (former.reached, record.unreplayed(), later.unreplayed()) == (2, ["c"], ["c"])


def test_a_second_deploy_keeps_what_the_first_has_removed_or_has_not_come_to():
    removed = Entry("removed", {"removed": CUT})
    record = record_of(own("new"), own("a"), own("b"), former=[own("a"), removed, own("b"), own("c")])
    record.give_up(False, [])
    assert record.former.order.entries == [own("new"), own("a"), removed, own("b"), own("c")]


def test_nothing_waits_for_calls_that_unchanged_code_may_skip():
    record = record_of(own("handler"), own("a"), made="a")
    record.give_up(True, ["a"])
    assert (record.is_passed, record.former.advance(2), record.optional_calls()) == (True, True, {"handler"})
