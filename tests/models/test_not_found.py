"""A missing thing raises `NotFoundError` in every model. A compacted revision does not."""

from __future__ import annotations

import pytest

import raftstate


def deleted_job(store):
    job = store.queue("mail").add({})
    job.delete()
    return job


def chat(store):
    conversation = store.conversation("chat")
    conversation.append({"role": "user", "content": "Hi"})
    return conversation


def deleted_memory(store):
    remembered = store.memory("ann").add("likes tea")
    remembered.delete()
    return remembered


MISSING = {
    "checkpoint": lambda store: store.workflow("report").restore("7-" + "ab" * 8),
    "tag": lambda store: store.workflow("report").restore(tag="nowhere"),
    "job": lambda store: deleted_job(store).refresh(),
    "job's result": lambda store: deleted_job(store).result(timeout=5),
    "job's inbox": lambda store: deleted_job(store).send("approval", True),
    "message": lambda store: chat(store).acknowledge("nowhere"),
    "position": lambda store: chat(store).fork("other", after=7),
    "agent": lambda store: store.agent("nobody").send("go"),
    "memory": lambda store: deleted_memory(store).update("likes coffee"),
}


@pytest.mark.parametrize("thing", MISSING)
def test_a_missing_thing_raises_a_subclass_of_its_documented_error(store, thing) -> None:
    with pytest.raises(raftstate.OutOfRangeError) as raised:
        MISSING[thing](store)
    assert type(raised.value) is raftstate.NotFoundError


def test_a_compacted_revision_is_not_a_missing_thing(store) -> None:
    first = store.put("key", b"1").revision
    store.compact(store.put("key", b"2").revision)
    with pytest.raises(raftstate.OutOfRangeError) as raised:
        store.get("key", revision=first)
    assert type(raised.value) is raftstate.OutOfRangeError
