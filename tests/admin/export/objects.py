"""Fills a store with things of every model, and tells what programs see of them."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import msgspec

import raftstate

ODD = {
    "bytes": b"\x00\xff",
    "times": [datetime(2026, 5, 1, 12, 30, 0, 7, UTC), datetime(2026, 5, 1)],
    "keys": {1: "one", b"2": "two"},
    "looks special": {"$bytes": "no"},
    "numbers": [1.0, -math.inf, (1 << 64) - 1],
    "id": UUID(int=7),
    "text": "Grüße\r\n\u2028\x00😀",
}
STATES = {"idle": {"go": "busy"}, "busy": {"go": "idle"}}
_OF_THE_STORE = {"revision", "stored_bytes", "kind"}
"""These fields of checkpoints and steps say how a store holds them."""


def embed(texts: list[str]) -> list[list[float]]:
    return [[len(text), text.count("e") + 0.5] for text in texts]


def fill(store: raftstate.Client, owner: str, size: int = 3) -> str:
    """Give an owner things that all have the owner's name. Return the id of a session."""
    chat = store.conversation(owner, owner=owner, title="A trip", metadata={"a": 1}, keep=3_600)
    for number in range(size):
        chat.append({"n": number}, id=f"m{number}", pending=number < 2, by=owner)
    chat.append(ODD, answers="m0")
    chat.edit("m0", None, by="bot")
    chat.summarize("so far", upto="m1")
    chat.assign("desk")
    with suppress(OSError), chat.answer("m1") as answer:
        answer.write("half an ans")
        raise OSError
    chat.fork(f"{owner} again", after="m1").append("other")

    memory = store.memory(owner, embed=embed)
    for number in range(size):
        memory.add(f"fact {number}", metadata={"odd": ODD}, keep=3_600)
    decision = memory.add("take the train", kind="decision", because="cheap")
    decision.update("take the bus")
    decision.outcome("late", score=0.25)

    agent = store.agent(owner, states=STATES, owner=owner, keep=3_600, timeouts={"busy": (3_600, "go")})
    for number in range(size):
        agent.send("go", {"odd": ODD}, id=f"e{number}", by="bot")
    with suppress(raftstate.RaftstateError):
        agent.send("stop", id="refused")

    workflow = store.workflow(owner, owner=owner, keep=3_600)
    with suppress(ZeroDivisionError), workflow.claim() as run:
        for number in range(size):
            run.step(f"step {number}", lambda: ODD)
            run.events.append("done", number, correlation_id="c")
            run.checkpoint({"steps": [*range(50 + number)]}, {"n": number}, tag=f"t{number % 2}")
        run.step("fails", lambda: 1 / 0)

    with store.file(f"{owner}/text", "w", owner=owner, keep=3_600) as file:
        file.write("€ 1\r\n" * 5_000 * size)
    with store.file(f"{owner}/bytes", "wb", owner=owner) as file:
        file.write(bytes(range(256)) * size)
    with store.file(f"{owner}/empty", "wb", owner=owner):
        pass

    with store.session() as session:
        session.log_in(owner)
        session["odd"] = ODD
    for start in range(0, size, 50):
        with store.session(session.id) as session:
            session.update({f"k{number}": number for number in range(start, min(size, start + 50))})

    _fill_queue(store, owner, size)
    return session.id


def _fill_queue(store: raftstate.Client, owner: str, size: int) -> None:
    def work(job: Any) -> object:
        for number in range(size):
            job.log(f"line {number}")
        job.progress(0.5)
        job.set_labels({"stage": "begun"})
        if job.step("one", lambda: job.data) == "bad":
            raise ValueError("no", 1)
        return ODD

    queue = store.queue(owner, retries=0)
    queue.add("x" * 2_000, id="done", owner=owner, labels={"order": "17"})
    queue.add("bad", id="dead", owner=owner)
    queue.work(work, until_empty=True)
    for id in "cab":
        queue.add(ODD, id=id, group="g", owner=owner, priority=1)
    queue.add(1, id="later", delay=3_600, owner=owner)
    queue.add(2, id="nightly", cron="0 3 * * *", owner=owner, overlap="skip", labels={"order": "17"})


def seen(store: raftstate.Client, owner: str, session_id: str) -> dict[str, Any]:
    """Return what the models' own calls show."""
    chat, workflow, agent = store.conversation(owner), store.workflow(owner), store.agent(owner)
    memories = store.memory(owner, embed=embed).search("fact", limit=1_000)
    queue, files = store.queue(owner), [*store.files(f"{owner}/")]
    jobs = [queue.job(id) for id in ("done", "dead", "a", "b", "c", "later", "nightly")]
    with store.session(session_id) as session:
        values = session.owner, dict(session)
    return {
        "chat": [
            chat.messages(limit=1_000),
            chat.pending(),
            chat.unfinished(),
            chat.summary(),
            chat.details(),
        ],
        "fork": store.conversation(f"{owner} again").messages(),
        "recent": store.recent_conversations(owner),
        "memories": {
            each.id: [each.text, each.metadata, each.updated_at, each.relevance, each.history()]
            for each in memories
        },
        "agent": [
            agent.status(),
            agent.history(limit=1_000),
            [each.name for each in store.agents(owner=owner)],
        ],
        "checkpoints": [(_own(each), workflow.restore(each.id).state) for each in workflow.list(1_000)],
        "steps": [*map(_own, [*workflow.steps(), *workflow.failed_attempts(), *workflow.runs()])],
        "events": workflow.events.list(limit=1_000),
        "workflows": [*store.workflows(owner=owner, outcome="failed")],
        "files": [(each, _content(store, each.name)) for each in files],
        "session": values,
        "jobs": [_job(each) for each in jobs],
        "labels": [(each.id, each.labels(), each.overlap) for each in queue.jobs(labels={"order": "17"})],
        "counts": msgspec.structs.replace(queue.stats(), oldest_s=0),
    }


def _own(value: Any) -> dict[str, Any]:
    return {name: each for name, each in msgspec.structs.asdict(value).items() if name not in _OF_THE_STORE}


def _content(store: raftstate.Client, name: str) -> bytes:
    with store.file(name, "rb") as file:
        return file.read()


def _job(job: Any) -> list[Any]:
    result = job.result() if job.status == "done" else job.error
    timeline = [(each.kind, each.name, each.result) for each in job.timeline()]
    return [job.status, job.data, job.owner, job.created_at, result, job.attempts(), job.logs(), timeline]
