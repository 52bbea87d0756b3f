"""Deeply nested values."""

from __future__ import annotations

import raftstate
from raftstate.models.codec import codec
from raftstate.models.codec.nesting import LEVELS_MAX

LEVELS = {
    "dict": lambda inner: {"a": inner},
    "list": lambda inner: [inner],
    "numbered dict": lambda inner: {1: inner},  # JSON takes three levels for it
}


def nested(level, depth, value=b"the core"):
    for _ in range(depth):
        value = level(value)
    return value


def fill(store: raftstate.Client, level: str, core: object) -> None:
    """Store a value at the limit in each model, and read it back."""
    value = {"deep": nested(LEVELS[level], LEVELS_MAX - 1, core)}
    other = {"deep": nested(LEVELS[level], LEVELS_MAX - 1, "another core")}
    read = []

    def echo(job):
        job.progress(job.data)
        return job.step("echo", lambda: job.data)

    store.queue("q").add(value, id="1")
    store.queue("q", retries=0).work(echo, until_empty=True)
    read.append(store.queue("q").job("1").result())

    chat = store.conversation("c", metadata=value)
    chat.append(value)
    read.append(chat.messages()[0].content)

    flow = store.workflow("w")
    flow.checkpoint(other, tag="first")
    flow.checkpoint(value, value, events=[{"type": "saved", "data": value}])
    read.append(flow.restore().state)
    assert len(flow.diff("first")) == 1

    store.agent("a", states={"on": {"go": "on"}}).send("go", value)
    read.append(store.agent("a").status().data)

    store.memory("m").add("likes tea", metadata=value)
    read.append(store.memory("m").add("likes tea", metadata=value).metadata)
    if level != "numbered dict":  # a filter's names are texts
        assert store.memory("m").search("tea", metadata=value)

    with store.session() as session:
        session["deep"] = other
    with store.session(session.id) as session:
        session["deep"] = value
    with store.session(session.id) as session:
        read.append(session["deep"])
    assert [codec.encode(each) == codec.encode(value) for each in read] == [True] * 6
