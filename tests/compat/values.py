"""Makes one value of each kind that programs get from a store or give to it, as programs pickle them."""

from __future__ import annotations

import inspect
import pickle
from base64 import b64encode
from collections.abc import Iterator
from queue import SimpleQueue
from typing import Any

import msgspec

import raftstate


def pickled(client: raftstate.Client) -> dict[str, Any]:
    """Return for each class the pickle of a value, and the value's fields."""
    return {
        type(value).__name__: {"pickle": b64encode(pickle.dumps(value)).decode(), "fields": fields(value)}
        for value in _values(client)
    }


def fields(value: Any) -> Any:
    """Return the fields of a value as JSON, with lists as objects, so that `lost` compares each item."""
    found = value.__dict__ if isinstance(value, Exception) else value
    if type(value).__name__ == "AgentStats":  # JSON has no tuples as keys
        found = msgspec.structs.replace(value, transitions=[*value.transitions.items()])
    return _without_lists(msgspec.json.decode(msgspec.json.encode(found)))


def _without_lists(found: Any) -> Any:
    if isinstance(found, list):
        found = {str(number): item for number, item in enumerate(found)}
    if isinstance(found, dict):
        return {name: _without_lists(inner) for name, inner in found.items()}
    return found


def _values(client: raftstate.Client) -> Iterator[Any]:
    key = "values/1"
    with client.watch(key) as watch:
        client.put(key, b"1")
        yield watch.next(timeout=30)
    yield client.put(key, b"2", prev_kv=True)
    yield client.get(key)
    yield client.range(prefix="values/")
    # The true endpoint names a folder of this machine.
    yield msgspec.structs.replace(client.status()[0], endpoint="embedded:store")
    compare = raftstate.where(key).exists()
    commands = (
        raftstate.Put(key, b"3"),
        raftstate.Get(key),
        raftstate.Range(prefix="values/"),
        raftstate.Delete("gone", prev_kv=True),
    )
    yield from (compare, *commands, client.txn().when(compare).then(*commands).commit())
    yield client.delete(key)
    with client.lease(30) as lease:
        yield lease.time_to_live(keys=True)
    try:
        client.put("", b"")
    except raftstate.InvalidArgumentError as error:
        yield error
    workflow = client.workflow("values")
    first = workflow.checkpoint({"a": 1})
    yield first
    yield workflow.restore()
    with workflow.claim() as run:
        run.step("one", int)
    yield workflow.steps()[0]
    yield workflow.diff(first.id, workflow.checkpoint({"a": 2}).id)[0]
    yield workflow.merge(id=first.id)
    yield workflow.events.append("kind", {"x": 1})
    conversation = client.conversation("values")
    yield conversation.edit(conversation.append("hi").id, "ho")
    yield client.revision_at(1e11)
    yield client.erase(key)
    yield client.members()
    yield client.users()
    yield from _values_of_models(client)


def _values_of_models(client: raftstate.Client) -> Iterator[Any]:
    from raftstate import models

    queue = client.queue("values")
    job = queue.add({"a": 1})
    queue.work(lambda job: job.log("hi"), until_empty=True)
    yield from (queue.stats(), job.logs()[0])
    with job.follow() as updates:
        yield next(update.data for update in updates if isinstance(update.data, models.JobStatus))
    agent = client.agent("values", states={"idle": {"go": "busy"}, "busy": {}})
    yield from (agent.send("go", {"a": 1}), agent.status(), agent.stats(), agent.stats().states["busy"])
    with agent.follow() as updates:
        yield next(updates)
    yield client.memory("values").add("likes tea").history()[0]
    chat = client.conversation("more values", owner="eve", title="A title")
    edited = chat.edit(chat.append("hi").id, "ho")
    chat.summarize("a greeting", upto=edited.id)
    yield from (edited.edits[0], chat.summary(), chat.details(), client.recent_conversations("eve")[0])
    with client.file("values", "w", keep=60) as file:
        file.write("hi")
    yield next(iter(client.files("values")))
    reports: SimpleQueue[Any] = SimpleQueue()
    client.workflow("values", on_checkpoint=reports.put).checkpoint({"a": 3})
    yield reports.get(timeout=30)
    # These come only from rare events, or from the program.
    yield models.Part("m1", "hi", 0, False)
    yield models.Damaged("id", "a reason")
    yield models.Undecided(("a",), 1, 2, 3)
    yield raftstate.ForgetResult(**dict.fromkeys(inspect.signature(raftstate.ForgetResult).parameters, 1))
