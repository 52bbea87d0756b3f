from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Coroutine
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

import raftstate
from raftstate.errors import (
    DataLossError,
    IndefiniteError,
    InvalidArgumentError,
    OutOfRangeError,
)
from raftstate.models import AsyncWorkflow, Checkpoint, Workflow
from raftstate.models.workflow import checkpoints
from tests.models.memory_store import MemoryStore
from tests.models.workflow.workflows import NOON, conversation, restored, writer


async def test_a_checkpoint_describes_the_saved_state_and_restore_returns_it() -> None:
    store = MemoryStore()
    made = await writer(store).checkpoint({"step": 3}, {"why": "test"})
    assert made == Checkpoint(
        id="1-0101010101010101",
        revision=2,
        parent=None,
        created_at=NOON,
        checksum="3ba15d5f5621544c2a56548d1d5aa907",
        size=7,
        stored_bytes=len(next(iter(store.rows.values())).value),
        kind="base",
        metadata={"why": "test"},
    )
    assert await restored(writer(store, 2)) == ({"step": 3}, made)


async def test_a_workflow_without_checkpoints_restores_nothing() -> None:
    store = MemoryStore()
    await writer(store, name="other").checkpoint(1)
    assert await writer(store).restore() is None
    assert await writer(store).restore(revision=99) is None
    assert await writer(store).list() == []


async def test_checkpoints_are_listed_newest_first_with_their_parents() -> None:
    store = MemoryStore(page_max=3)
    workflow = writer(store)
    made = [await workflow.checkpoint({"step": step}) for step in range(10)]
    assert await workflow.list() == made[::-1]
    assert await workflow.list(4) == made[:-5:-1]
    assert [checkpoint.parent for checkpoint in made] == [None, *(checkpoint.id for checkpoint in made[:-1])]


async def test_each_checkpoint_restores_by_its_id_and_by_revision() -> None:
    store = MemoryStore(page_max=3)
    workflow = writer(store)
    made = [await workflow.checkpoint({"step": step}) for step in range(10)]
    for step, checkpoint in enumerate(made):
        assert await restored(writer(store, 2), checkpoint.id) == ({"step": step}, checkpoint)
        assert await restored(writer(store, 2), revision=checkpoint.revision) == ({"step": step}, checkpoint)
    assert await writer(store, 2).restore(revision=1) is None


async def test_a_new_object_continues_the_chain_without_a_restore() -> None:
    store = MemoryStore()
    first = await writer(store, 1).checkpoint({"step": 1})
    second = await writer(store, 2).checkpoint({"step": 2})
    assert (second.id, second.parent) == ("2-0202020202020202", first.id)


async def test_a_checkpoint_after_restoring_an_old_one_is_its_child_and_the_newest() -> None:
    store = MemoryStore()
    workflow = writer(store)
    made = [await workflow.checkpoint({"step": step}) for step in range(3)]
    await workflow.restore(made[0].id)
    retry = await workflow.checkpoint({"step": "again"})
    assert (retry.parent, retry.id) == (made[0].id, "4-0101010101010101")
    assert await restored(writer(store, 2)) == ({"step": "again"}, retry)
    assert len(await workflow.list()) == 4


async def test_concurrent_checkpoints_of_two_writers_have_the_same_parent() -> None:
    store = MemoryStore()
    root = await writer(store, 9).checkpoint("root")
    one, two = writer(store, 2), writer(store, 1)
    await one.restore()
    await two.restore()
    left = await one.checkpoint("left")
    right = await two.checkpoint("right")
    assert left.parent == right.parent == root.id
    assert sorted(c.id for c in await writer(store, 3).list()) == sorted([root.id, left.id, right.id])
    assert (await restored(writer(store, 3), left.id))[0] == "left"
    # The newest is the one that was written last, not the one whose writer sorts first.
    assert await restored(writer(store, 3)) == ("right", right)


async def test_concurrent_checkpoints_of_one_object_form_one_chain() -> None:
    store = MemoryStore()
    workflow = writer(store)
    made = await asyncio.gather(*(workflow.checkpoint(step) for step in range(5)))
    assert [c.parent for c in made] == [None, *(c.id for c in made[:-1])]


async def test_a_checkpoint_whose_answer_was_lost_is_never_overwritten() -> None:
    store = MemoryStore()
    workflow = writer(store)
    first = await workflow.checkpoint("first")
    store.lose_answer = True
    with pytest.raises(IndefiniteError):
        await workflow.checkpoint("lost answer")
    again = await workflow.checkpoint("again")
    found = await workflow.list()
    assert [(c.id[:2], c.parent) for c in found] == [("3-", first.id), ("2-", first.id), ("1-", None)]
    assert found[0] == again
    assert (await restored(writer(store, 2), found[1].id))[0] == "lost answer"


async def test_one_object_restores_checkpoints_of_different_bases() -> None:
    store = MemoryStore()
    workflow = writer(store)
    made = [await workflow.checkpoint(conversation(turns)) for turns in range(1, 30)]
    deltas = [checkpoint for checkpoint in made if checkpoint.kind == "delta"]
    for checkpoint in (deltas[0], deltas[-1], deltas[0]):
        assert (await restored(workflow, checkpoint.id))[0] == conversation(made.index(checkpoint) + 1)


async def test_checkpoint_saves_the_state_as_it_was_at_the_call() -> None:
    store = MemoryStore()
    workflow = writer(store)
    state = {"big": "x" * 200_000, "step": 1}
    pending = asyncio.create_task(workflow.checkpoint(state))
    await asyncio.sleep(0)
    state["step"] = 2
    await pending
    assert (await restored(writer(store, 2)))[0]["step"] == 1


async def test_a_tag_belongs_to_the_last_checkpoint_saved_with_it() -> None:
    store = MemoryStore()
    workflow = writer(store)
    first = await workflow.checkpoint(1, tag="loaded")
    second = await workflow.checkpoint(2, tag="clean")
    assert (first.tag, second.tag) == ("loaded", "clean")
    assert await restored(writer(store, 2), tag="loaded") == (1, first)
    third = await workflow.checkpoint(3, tag="loaded")
    assert await restored(writer(store, 2), tag="loaded") == (3, third)
    assert [checkpoint.tag for checkpoint in await workflow.list()] == ["loaded", "clean", None]
    assert (await restored(writer(store, 2), first.id))[1].tag is None
    with pytest.raises(OutOfRangeError, match="'job' has no checkpoint with tag 'done'"):
        await workflow.restore(tag="done")
    with pytest.raises(InvalidArgumentError, match="the tag's name must be a str that is not empty"):
        await workflow.checkpoint(4, tag="")


async def test_restore_finds_the_state_at_a_given_time() -> None:
    store = MemoryStore()
    clock = [NOON]
    workflow = AsyncWorkflow(store, "job", now=lambda: clock[0])
    made = []
    for minute in range(10):
        clock[0] = NOON + timedelta(minutes=minute)
        made.append(await workflow.checkpoint(minute))
    for minute in range(10):
        moment = NOON + timedelta(minutes=minute, seconds=30)
        assert await restored(workflow, at=moment) == (minute, made[minute])
    assert await restored(workflow, at=NOON) == (0, made[0])
    for number in (5, 6):
        await store.put(workflow._rows.key(made[number].id), b"junk")
    for minute in (3, 7):
        moment = NOON + timedelta(minutes=minute, seconds=30)
        assert await restored(workflow, at=moment) == (minute, made[minute])
    with pytest.raises(DataLossError):  # one of the unreadable checkpoints may be the right one
        await workflow.restore(at=NOON + timedelta(minutes=5, seconds=30))
    assert await workflow.restore(at=NOON - timedelta(seconds=1)) is None
    with pytest.raises(InvalidArgumentError, match="at must be a datetime with a time zone"):
        await workflow.restore(at=datetime(2024, 5, 1))


async def test_prune_keeps_exactly_the_requested_checkpoints() -> None:
    store = MemoryStore()
    clock = [NOON]
    workflow = AsyncWorkflow(store, "job", now=lambda: clock[0])
    for day in range(40):
        clock[0] = NOON + timedelta(days=day)
        await workflow.checkpoint(conversation(day), tag={3: "old", 5: "release"}.get(day))

    async def left() -> list[int]:
        ids = [checkpoint.id for checkpoint in await workflow.list()]
        return [len((await restored(writer(store, 2), each))[0]["messages"]) for each in ids]

    assert await workflow.prune(older_than=timedelta(days=10, hours=1)) == 27
    assert await left() == [*range(39, 28, -1), 5, 3]
    assert await workflow.prune(8, older_than=timedelta(days=4, hours=1)) == 3
    assert await left() == [*range(39, 31, -1), 5, 3]
    assert await workflow.prune(2) == 6
    assert await left() == [39, 38, 5, 3]
    assert await workflow.prune(1, keep_tagged=False) == 3
    assert await left() == [39]
    assert await workflow.prune(1) == 0
    with pytest.raises(OutOfRangeError):
        await workflow.restore(tag="release")
    assert (await workflow.checkpoint(conversation(40))).kind == "delta"
    assert await left() == [40, 39]


async def test_prune_refuses_invalid_arguments() -> None:
    workflow = writer(MemoryStore())
    with pytest.raises(InvalidArgumentError, match="say what to keep"):
        await workflow.prune()
    with pytest.raises(InvalidArgumentError, match="keep must be a whole number from 1 up"):
        await workflow.prune(0)
    with pytest.raises(InvalidArgumentError, match=r"older_than must be a number of seconds .* got '30d'"):
        await workflow.prune(older_than="30d")  # type: ignore[arg-type]


async def test_prune_keeps_the_bases_of_a_checkpoint_that_is_too_large_to_be_stored_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = MemoryStore()
    workflow = writer(store)
    for turns in range(30, 36):
        await workflow.checkpoint(conversation(turns))
    monkeypatch.setattr(checkpoints, "ROW_BYTES_MAX", 1_000)
    assert await workflow.prune(1) == 0
    assert (await restored(writer(store, 2)))[0] == conversation(35)
    monkeypatch.undo()
    assert await workflow.prune(1) == 5


async def test_restore_returns_the_requested_type() -> None:
    class Job(msgspec.Struct):
        step: int

    store = MemoryStore()
    await writer(store).checkpoint(Job(step=4))
    assert (await restored(writer(store, 2), type=Job))[0] == Job(step=4)
    assert (await restored(writer(store, 2)))[0] == {"step": 4}


@dataclass
class Loose:
    name: str
    due: Any


async def test_a_program_that_restores_plain_data_may_annotate_its_classes_loosely() -> None:
    workflow = writer(MemoryStore())
    state = Loose("mail", datetime(2026, 1, 2, tzinfo=UTC).date())
    with pytest.raises(InvalidArgumentError, match="would come back as a str"):
        await workflow.checkpoint(state)
    assert await workflow.restore() is None
    await workflow.checkpoint(state)
    assert (await restored(workflow))[0] == {"name": "mail", "due": "2026-01-02"}
    await workflow.restore(type=dict)
    with pytest.raises(InvalidArgumentError, match="would come back as a str"):
        await workflow.checkpoint(state)


async def test_single_keys_of_a_state_can_be_restored() -> None:
    store = MemoryStore()
    made = await writer(store).checkpoint({"files": ["a"], "count": 1, "log": "x"})
    reader = writer(store, 2)
    assert await restored(reader, keys=["files", "count", "none"]) == ({"files": ["a"], "count": 1}, made)
    assert await restored(reader, keys=["count"], type=dict[str, float]) == ({"count": 1.0}, made)
    assert (await reader.checkpoint({"files": ["a"], "count": 2, "log": "x"})).parent == made.id
    moved = AsyncWorkflow(store, "job", migrations=[lambda state: {"paths": state["files"], "n": 1}])
    assert (await restored(moved, keys=["paths"]))[0] == {"paths": ["a"]}
    with pytest.raises(InvalidArgumentError, match="keys must be a list of keys, got 'files'"):
        await reader.restore(keys="files")


class Still(datetime):
    """Like the class that freezegun or time-machine puts in place of datetime: now() is always the same."""

    @classmethod
    def now(cls, tz: Any = None) -> Still:
        return cls(2026, 1, 2, 3, 4, 5, tzinfo=tz)


async def test_checkpoints_work_if_a_test_replaces_datetime_in_every_module(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Job(msgspec.Struct):
        due: datetime

    store = MemoryStore()
    for module in list(sys.modules.values()):
        if vars(module).get("datetime") is datetime:
            monkeypatch.setattr(module, "datetime", Still)
    made = await AsyncWorkflow(store, "job").checkpoint(Job(Still.now()), {"due": Still.now()})
    found = await restored(AsyncWorkflow(store, "job"), type=Job)
    monkeypatch.undo()
    assert found == (Job(datetime(2026, 1, 2, 3, 4, 5)), made)
    assert (made.created_at, made.metadata) == (
        datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC),
        {"due": datetime(2026, 1, 2, 3, 4, 5)},
    )
    assert type(made.created_at) is datetime


async def test_long_names_fit_into_keys_and_stay_distinct() -> None:
    store = MemoryStore()
    names = ["n" * 300 + "a", "n" * 300 + "b", "\0" * 100, "é" * 128]
    for name in names:
        await writer(store, name=name).checkpoint(name)
    for name in names:
        assert (await restored(writer(store, name=name)))[0] == name
    assert max(map(len, store.rows)) <= 480


@pytest.mark.parametrize("name", ["", 5, None, b"job", "\ud800"])
def test_an_invalid_name_is_refused(name: Any) -> None:
    with pytest.raises(InvalidArgumentError, match="the workflow's name must be") as caught:
        AsyncWorkflow(MemoryStore(), name)
    assert caught.value.field == "name"


async def test_errors_about_metadata_name_the_metadata_and_not_the_state() -> None:
    workflow = writer(MemoryStore())
    with pytest.raises(
        InvalidArgumentError, match=r"can't save metadata\['x'\]: it is a builtins.set"
    ) as caught:
        await workflow.checkpoint({}, {"x": {1}})
    assert caught.value.field == "metadata"
    with pytest.raises(InvalidArgumentError, match=r"the metadata takes 8,388,6\d\d bytes") as caught:
        await workflow.checkpoint({}, bytes(8 << 20))
    assert caught.value.field == "metadata"


async def test_wrong_arguments_are_refused() -> None:
    workflow = writer(MemoryStore())
    with pytest.raises(InvalidArgumentError, match="not id and revision together"):
        await workflow.restore("1-00", revision=3)
    with pytest.raises(InvalidArgumentError, match=r"'latest' is not the id .* as `tag`"):
        await workflow.restore("latest")
    with pytest.raises(OutOfRangeError, match="workflow 'job' has no checkpoint '7-00'"):
        await workflow.restore("7-00")
    for limit in (0, "a"):
        with pytest.raises(InvalidArgumentError, match="limit must be a whole number from 1 up"):
            await workflow.list(limit)  # type: ignore[arg-type]
    for revision in (-1, "x", True):
        with pytest.raises(InvalidArgumentError, match="revision must be a whole number from 0 up"):
            await workflow.restore(revision=revision)  # type: ignore[call-overload]
    with pytest.raises(InvalidArgumentError, match=r"id must be the str of a Checkpoint\.id, got 5"):
        await workflow.restore(5)  # type: ignore[call-overload]
    with pytest.raises(InvalidArgumentError, match=r"can't save state\['x'\]"):
        await workflow.checkpoint({"x": object()})


def test_the_synchronous_workflow_wraps_the_asynchronous_one() -> None:
    store = MemoryStore()

    with asyncio.Runner() as runner:

        def run(coroutine: Coroutine[Any, Any, Any]) -> Any:
            return runner.run(coroutine)

        workflow = Workflow(writer(store), run)
        made = workflow.checkpoint({"step": 3}, {"m": 1})
        found = workflow.restore()
        assert found is not None
        assert (workflow.name, found.state, found.checkpoint, workflow.list()) == (
            "job",
            {"step": 3},
            made,
            [made],
        )


def test_a_sync_client_encodes_a_state_on_the_thread_of_its_caller(url: str) -> None:
    threads = set()

    @dataclass
    class Watched:
        number: int

        def __getattribute__(self, name: str) -> object:
            threads.add(threading.current_thread())
            return super().__getattribute__(name)

    with raftstate.connect(url) as store:
        workflow = store.workflow("w")
        workflow.checkpoint(Watched(1))
        assert (threads, workflow.restore().state) == ({threading.current_thread()}, {"number": 1})
