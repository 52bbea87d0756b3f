"""Tests forks of workflows, and the comparison and merge of their states."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

import pytest

import raftstate
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError, OutOfRangeError
from raftstate.models import AsyncWorkflow, Merged
from raftstate.models.codec.diff import differences, merge
from tests.models.memory_store import MemoryStore


async def state_of(workflow: AsyncWorkflow) -> Any:
    restored = await workflow.restore()
    assert restored is not None
    return restored.state


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ({"a": 1}, {"a": 1}, []),
        ({"a": 1, "b": 2}, {"a": 3, "c": None}, ["~ a: 1 -> 3", "- b: 2", "+ c: None"]),
        ({"a b": {1: [1, 2]}}, {"a b": {1: [1, 3]}}, ["~ ['a b'][1][1]: 2 -> 3"]),
        (
            {"m": ["x", "y"]},
            {"m": ["x", "n", "y", "z"]},
            ["~ m[1]: 'y' -> 'n'", "+ m[2]: 'y'", "+ m[3]: 'z'"],
        ),
        ([1, 2, 3, 4], [1, 3, 4], ["- [1]: 2"]),
        ([1, 1], [1, 1, 1], ["+ [2]: 1"]),
        ({"n": 1}, {"n": True}, ["~ n: 1 -> True"]),
        (float("nan"), float("nan"), []),
        ("x", ["x"], ["~ state: 'x' -> ['x']"]),
        ({"t": "a" * 100}, {"t": 0}, [f"~ t: '{'a' * 76}... -> 0"]),
    ],
)
def test_differences_names_each_changed_part(old: object, new: object, told: list[str]) -> None:
    assert list(map(str, differences(old, new))) == told


@pytest.mark.parametrize(
    ("base", "ours", "theirs", "merged", "undecided"),
    [
        ({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 2}, {"a": 2, "b": 2}, []),
        ({"a": 1, "b": 1}, {"b": 1}, {"a": 1, "b": 1, "c": 3}, {"b": 1, "c": 3}, []),
        ({"a": 1}, {"a": 2}, {"a": 2}, {"a": 2}, ["a: 1 became 2 here and 2 there"]),
        ({}, {"a": {"b": 2}}, {"a": {"b": 2}}, {"a": {"b": 2}}, ["a.b: None became 2 here and 2 there"]),
        ({"a": None}, *[{"a": 2}] * 3, ["a: None became 2 here and 2 there"]),
        ({"a": None}, *[{"a": {"b": 2}}] * 3, ["a.b: None became 2 here and 2 there"]),
        ({"a": "x", "b": False}, *[{"a": "y", "b": True}] * 3, []),
        ({"a": [1, 2]}, {"a": [0, 2]}, {"a": [1, 3]}, {"a": [0, 3]}, []),
        ({"a": 1}, {"a": 2}, {"a": 3}, {"a": 4}, []),
        ({"a": 10}, {"a": 9.5}, {"a": 12}, {"a": 11.5}, []),
        ({"a": [1]}, {"a": [1, 2]}, {"a": [1, 3]}, {"a": [1, 2, 3]}, []),
        ({"a": [1]}, {"a": [1, 2]}, {"a": [1, 2]}, {"a": [1, 2]}, []),
        ({"a": [1]}, {"a": [1, 2, 3]}, {"a": [1, 2, 4]}, {"a": [1, 2, 3, 4]}, []),
        ({}, {"a": [2]}, {"a": [3]}, {"a": [2, 3]}, []),
        ({}, {"a": 2}, {"a": 3}, {"a": 2}, ["a: None became 2 here and 3 there"]),
        ({"a": 2}, {"a": True}, {"a": 3}, {"a": True}, ["a: 2 became True here and 3 there"]),
        ({"a": 1e999}, {"a": 2.0}, {"a": 3.0}, {"a": 2.0}, ["a: inf became 2.0 here and 3.0 there"]),
        ({"a": 1}, {}, {"a": 3}, {}, ["a: 1 became None here and 3 there"]),
        ({"a": [1]}, {"a": []}, {"a": [1, 3]}, {"a": []}, ["a: [1] became [] here and [1, 3] there"]),
    ],
)
def test_merge_takes_changes_of_both_sides_and_lists_conflicts(
    base: object, ours: object, theirs: object, merged: object, undecided: list[str]
) -> None:
    state, left = merge(base, ours, theirs)
    assert (state, list(map(str, left))) == (merged, undecided)


@pytest.mark.parametrize("theirs", [100, 50])
def test_a_counter_that_was_none_counts_from_zero(theirs: int) -> None:
    assert merge({"n": None}, {"n": 100}, {"n": theirs}, counters=[("n",)]) == ({"n": 100 + theirs}, [])


async def test_a_fork_starts_from_a_checkpoint_and_can_be_merged_back() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w")
    first = await workflow.checkpoint({"a": 1, "b": 1}, {"why": "start"}, tag="loaded")
    await workflow.checkpoint({"a": 2, "b": 1})
    fork = await workflow.fork("f", tag="loaded")
    [begin] = await fork.list()
    assert (begin.origin, begin.metadata, begin.parent) == (("w", first.id), {"why": "start"}, None)
    assert await state_of(fork) == {"a": 1, "b": 1}
    await fork.checkpoint({"a": 1, "b": 2})
    assert (await workflow.merge("f")).state == {"a": 2, "b": 2}
    assert (await fork.merge("w")).state == {"a": 2, "b": 2}
    again = await fork.fork("g")
    await again.checkpoint({"a": 3, "b": 3})
    assert await workflow.merge("g") == Merged({"a": 4, "b": 3}, ())
    merged = await workflow.merge("g", combine=False)
    assert (merged.state, [each.path for each in merged.undecided]) == ({"a": 2, "b": 3}, [("a",)])
    with pytest.raises(ConflictError, match="there is a workflow 'f' already"):
        await workflow.fork("f")
    # The common ancestor is pruned here, but the fork has a copy of it.
    assert await workflow.prune(1, keep_tagged=False) == 1
    assert (await workflow.merge("f")).state == {"a": 2, "b": 2}


async def test_concurrent_checkpoints_of_two_writers_can_be_merged() -> None:
    store = MemoryStore()
    one, two = (AsyncWorkflow(store, "w") for _ in range(2))
    base = await one.checkpoint({"a": 0, "b": 0})
    await two.restore()
    left = await one.checkpoint({"a": 1, "b": 0})
    await two.checkpoint({"a": 0, "b": 1})
    assert (await one.merge(id=left.id)).state == {"a": 1, "b": 1}
    await one.prune(2)
    with pytest.raises(DataLossError, match=f"{base.id} of 'w', which both sides come from, was deleted"):
        await one.merge(id=left.id)


async def test_impossible_comparisons_and_merges_are_explained() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w")
    with pytest.raises(OutOfRangeError, match="'w' has no checkpoint"):
        await workflow.fork("f")
    first = await workflow.checkpoint([1], tag="loaded")
    await workflow.checkpoint([1, 2])
    await AsyncWorkflow(store, "other").checkpoint([3])
    assert list(map(str, await workflow.diff(first.id))) == ["+ [1]: 2"]
    assert await workflow.diff("loaded", first.id) == []
    with pytest.raises(OutOfRangeError, match="no checkpoint with tag 'done'"):
        await workflow.diff("done")
    with pytest.raises(InvalidArgumentError, match="they have no common ancestor"):
        await workflow.merge("other")
    with pytest.raises(InvalidArgumentError, match="name the workflow, or the id"):
        await workflow.merge()


async def test_verify_lists_the_checkpoints_that_can_not_be_restored() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w")
    noise = random.Random(1).randbytes(1_000)
    made = [await workflow.checkpoint([noise, number]) for number in range(40)]
    assert await workflow.verify() == []
    await store.txn().then(raftstate.Delete(workflow._rows.key(made[20].id))).commit()
    damaged = await workflow.verify()
    assert [each.id for each in damaged] == [each.id for each in made[31:20:-1]]
    assert damaged[-1].reason == (
        f"checkpoint {made[21].id} of 'w' can't be restored: it is the difference to {made[20].id}, which was"
        " deleted; list() shows the others"
    )


def test_a_fork_repeats_the_steps_after_its_checkpoint(url: str) -> None:
    with raftstate.connect(url) as store:
        with store.workflow("w").claim() as run:
            run.step("a", lambda: 1)
            run.checkpoint("a", tag="half")
            run.step("b", lambda: 1)
            fork = run.fork("f", tag="half")
        with fork.claim() as run:
            assert [run.step(name, lambda: 2) for name in "ab"] == [1, 2]
            assert run.restore().state == "a"  # type: ignore[union-attr]
            run.checkpoint("b")
        assert [str(each) for each in store.workflow("f").diff(store.workflow("f").list()[-1].id)] == [
            "~ state: 'a' -> 'b'"
        ]


@dataclass
class Progress:
    tokens: int
    seen: dict[str, set[int]]


async def test_a_merge_adds_up_counters_and_knows_the_sets_of_a_class() -> None:
    store = MemoryStore()
    workflow, fork = AsyncWorkflow(store, "w"), AsyncWorkflow(store, "f")
    await workflow.checkpoint(Progress(1_000, {"ids": {5}}))
    await workflow.fork("f")
    await fork.restore()
    await workflow.checkpoint(Progress(1_100, {"ids": {6}}))
    await fork.checkpoint(Progress(1_100, {"ids": {7}}))
    assert [each.path for each in (await workflow.merge("f")).undecided] == [("tokens",)]
    merged = await workflow.merge("f", counters=["tokens"])
    assert merged == Merged({"tokens": 1_200, "seen": {"ids": [6, 7]}}, ())
    for wrong in "tokens", [["tokens"]], [(1.5,)], None:
        with pytest.raises(InvalidArgumentError, match="counters must be a list of keys or paths"):
            await workflow.merge("f", counters=wrong)
