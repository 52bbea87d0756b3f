"""Writes data of every model, reads it, and goes on with it. This module uses only the public API.

No result may depend on the day on which a test runs. So a thing with `keep=` either stays for `LONG_S`, or
has expired before the release reads it.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import raftstate
from raftstate import Client, Job, Queue

LONG_S = 90 * 365 * 86_400
SHORT_S = 2
TIMEOUT_S = 120
STATES = {
    "idle": {"invoice": "busy"},
    "busy": {"paid": "idle", "unsure": "asks"},
    "asks": {"approved": "busy"},
}
LARGE = b"0123456789abcdef" * 80_000
"""A file of this size has several pieces."""


@dataclass
class Case:
    number: int
    note: str = ""


def embed(texts: list[str]) -> list[list[float]]:
    return [[float("tea" in text or "drink" in text), 0.5] for text in texts]


def learn(prompt: str) -> list[str]:
    """Stand for a language model that picks facts from a conversation."""
    return [f"asks about {city}" for city in ("Rome", "Oslo") if f"to {city}" in prompt]


def queue(store: Client, name: str, retries: int = 0) -> Queue:
    return store.queue(name, retries=retries, wait=0, keep=LONG_S, keep_dead=LONG_S)


def fill(store: Client) -> None:
    """Write things of every model. Ann and Bob own some of them."""
    store.put("users/ann", b"Ann", owner=_if_encrypted("ann"))
    store.put("motto", b"Never forget")
    _fill_workflows(store)
    _fill_conversations(store)
    _fill_jobs(store)
    _fill_agents(store)
    _fill_memories(store)
    for owner in ("ann", "bob", None):
        with store.session(None, keep=LONG_S) as session:
            session.update(cart=["book"], visits=1, prefs={"theme": "dark"})
            if owner:
                session.log_in(owner)
        store.put(f"cookies/{owner}", session.id.encode())
    with store.file("ann/report.txt", "w", owner=_if_encrypted("ann"), keep=LONG_S) as file:
        file.write("Grüße\n")
    with store.file("large.bin", "wb") as file:
        # Encrypted bytes do not compress, and the archive must stay small.
        file.write(LARGE[:2_000] if _is_encrypted() else LARGE)
    for line in ("started\n", "working\n"):
        with store.file("bob/log.txt", "a", owner=_if_encrypted("bob")) as file:
            file.write(line)


def _is_encrypted() -> bool:
    return bool(os.environ.get("RAFTSTATE_KEYS"))


def _if_encrypted(owner: str) -> str | None:
    """Pairs, workflows and files have owners only in a store with keys."""
    return owner if _is_encrypted() else None


def _fill_workflows(store: Client) -> None:
    for owner in ("ann", "bob"):
        with store.workflow(f"order of {owner}", owner=_if_encrypted(owner), keep=LONG_S).claim() as run:
            run.step("charge", str, "charged by the release")
            run.events.append("charged", {"cents": 700}, id="e1")
            for step in range(3):
                run.checkpoint({"step": step, "rows": [*range(200)]}, {"n": step}, tag=f"step {step}")
    store.workflow("order of bob").fork("fork of bob", tag="step 1")


def _fill_conversations(store: Client) -> None:
    for owner in ("ann", "bob"):
        chat = store.conversation(f"trip of {owner}", owner=owner, title="A trip", keep=LONG_S)
        chat.append({"role": "user", "content": "I want to go to Rome."}, id="m1", pending=True, by=owner)
        with chat.answer("m1") as answer:
            answer.write("When")
            answer.write("?")
        chat.append({"role": "user", "content": "In June."}, id="m2", pending=True)
        chat.edit("m2", {"role": "user", "content": "In May."}, by=owner)
        chat.summarize("A trip to Rome.", upto="m1")
        chat.update_metadata({"tags": ["vip"]})
    store.conversation("trip of bob").fork("other trip of bob", after="m1")


def _fill_jobs(store: Client) -> None:
    def work(job: Job) -> object:
        job.step("count", str, "counted by the release")
        job.log("counted", level="warning", type="note")
        job.progress(0.5)
        if job.data == "fail":
            raise ValueError("the printer is busy")
        return {"sent": job.data}

    # The dead job keeps its traceback, which must not name the folder of this checkout.
    work.__code__ = work.__code__.replace(co_filename="jobs.py")
    ended = queue(store, "ended")
    ended.add("ann", id="done")
    ended.add("long " * 400, id="done, large", group="g")
    ended.add("fail", id="dead")
    ended.add("bob", id="cancelled").cancel()
    ended.work(work, until_empty=True)

    waiting = queue(store, "waiting")
    for id in ("c", "a", "b"):
        waiting.add({"to": id}, id=id)
    for id in ("group 3", "group 1", "group 2"):
        waiting.add({"to": id}, id=id, group="ann")
    waiting.add("long " * 400, id="large")
    waiting.add(None, id="last", priority=-1)
    waiting.add(None, id="first", priority=5)

    later = queue(store, "later")
    later.add("ann", id="delayed", delay=LONG_S)
    later.add("bob", id="due", delay=SHORT_S, priority=1)
    queue(store, "timed").add("all", id="minutely", cron="* * * * *", zone="Europe/Berlin")


def _fill_agents(store: Client) -> None:
    for owner in ("ann", "bob"):
        agent = store.agent(f"billing of {owner}", states=STATES, type=Case, owner=owner, keep=LONG_S)
        agent.send("invoice", {"number": 7}, id="request-1", by=owner, why="it is due")
        assert _refusal(agent.send, "approved") == "ConflictError"
        agent.send("unsure", {"note": "twice?"})
        agent.back()
    refunds = store.agent("refunds", owner="bob")
    store.agent("billing of bob").hand_over(refunds, context="trip of bob", data={"number": 8})


def _fill_memories(store: Client) -> None:
    for owner in ("ann", "bob"):
        memory = store.memory(owner, embed=embed)
        memory.add("likes tea", kind="preference", metadata={"cups": 2}).update("likes green tea")
        memory.add("10 % off", kind="decision", because="loyal", keep=LONG_S).outcome("accepted", score=1.0)
        for _ in range(2):
            store.memory(owner).add("Tests time out on Mondays.", kind="pattern")
        memory.learn_from(store.conversation(f"trip of {owner}"), learn)


def fill_expiring(store: Client) -> None:
    """Write one thing of each model that expires at once. Call it last: later writes would delete them."""
    brief = store.queue("brief", keep=SHORT_S)
    brief.add(None)
    brief.work(lambda job: None, until_empty=True)
    store.workflow("brief", keep=SHORT_S).checkpoint({})
    store.conversation("brief", keep=SHORT_S).append("hi")
    store.agent("brief", states=STATES, keep=SHORT_S).send("invoice")
    store.memory("bob").add("is brief", keep=SHORT_S)
    with store.session(None, keep=SHORT_S) as session:
        session["brief"] = True
    with store.file("brief", "w", keep=SHORT_S) as file:
        file.write("brief")


def die_in_a_job(store: Client) -> None:
    """Kill this process in the middle of a job. The next job of its group waits."""

    def work(job: Job) -> None:
        job.step("count", str, "counted by the release")
        os.kill(os.getpid(), signal.SIGKILL)

    crashed = queue(store, "crashed", retries=1)
    for id in ("running", "next"):
        crashed.add(id, id=id, group="g")
    crashed.work(work, ttl=2)


def read(store: Client) -> dict[str, Any]:
    """Return all that `fill` has written, with its times, as JSON."""
    found = {
        "pairs": {key: _some(store.get(key), "value owner") for key in ("users/ann", "motto")},
        "workflows": {name: _workflow(store, name) for name in store.workflows()},
        "conversations": {name: _conversation(store, name) for name in store.conversations()},
        "recent": [_some(each, "name title updated_at") for each in store.recent_conversations("bob")],
        "jobs": {name: _jobs(store.queue(name)) for name in store.queues() if name in _QUEUES},
        "agents": {agent.name: _agent(agent) for agent in store.agents()},
        "memories": {owner: _memories(store, owner) for owner in store.memories()},
        "sessions": {
            each.handle: [dict(each), *_some(each, "owner created_at used_at expires_at")]
            for each in store.sessions()
        },
        "files": {
            each.name: [*_some(each, "size changed_at expires_at"), _file(store, each.name)]
            for each in store.files()
        },
    }
    return _plain(found)


_QUEUES = ("ended", "waiting", "later", "timed", "crashed")


def _workflow(store: Client, name: str) -> dict[str, Any]:
    workflow = store.workflow(name)
    return {
        "owner": workflow.owner(),
        "checkpoints": [
            [*_some(each, "id parent kind tag metadata created_at"), _short(workflow.restore(each.id).state)]
            for each in workflow.list()
        ],
        "steps": [_some(each, "name error done_at") for each in workflow.steps()],
        "events": [_some(each, "id position type data at") for each in workflow.events.list()],
    }


def _conversation(store: Client, name: str) -> dict[str, Any]:
    chat = store.conversation(name)
    return {
        "details": [chat.owner(), *_some(chat.details(), "title metadata assigned")],
        "messages": [
            [*_some(each, "id position content by answers created_at"), [old.content for old in each.edits]]
            for each in chat.messages()
        ],
        "pending": [each.id for each in chat.pending()],
        "summary": _some(chat.summary(), "text upto"),
    }


def _jobs(jobs: Queue) -> dict[str, Any]:
    names = "status tries priority group cron error error_type created_at due_at started_at ended_at"
    return {
        job.id: {
            "job": [_short(job.data), *_some(job, names)],
            "result": _short(job.result(timeout=TIMEOUT_S)) if job.status == "done" else None,
            "logs": [_some(line, "message level type attempt at") for line in job.logs()],
            "progress": job.last_progress(),
        }
        for job in jobs.jobs()
    }


def _agent(agent: Any) -> dict[str, Any]:
    names = "position event source target sent data id by why other context at"
    return {
        "status": _some(agent.status(), "owner state data states context position created_at changed_at"),
        "history": [[*_some(each, names), bool(each.error)] for each in agent.history()],
        "transitions": sorted([*map(str, way), count] for way, count in agent.stats().transitions.items()),
    }


def _memories(store: Client, owner: str) -> dict[str, Any]:
    names = "text kind because result score metadata times created_at updated_at expires_at"
    by_meaning = store.memory(owner, embed=embed)
    return {
        **{
            each.id: [*_some(each, names), [old.text for old in each.history()]]
            for each in store.memory(owner).recent()
        },
        "by words": [each.text for each in store.memory(owner).search("monday", renew=False)],
        "by meaning": by_meaning.search("a drink", kind="preference", renew=False)[0].text,
    }


def _file(store: Client, name: str) -> str:
    with store.file(name, "rb") as file:
        return _short(file.read().decode())


def go_on(store: Client, *, forget: bool) -> dict[str, Any]:
    """Use each stored thing as its program would. Return what has happened, without times and random ids.

    Args:
        store: a client of a copy of the store.
        forget: whether the store can forget an owner: it has keys, and is no etcd.
    """
    found = {
        "upkeep": {kind: count for kind, count in store.upkeep().items() if count},
        "jobs": _work_off(store),
        "workflow": _resume(store),
        "conversation": _answer(store),
        "agent": _send(store),
        "memory": _remember(store),
        "session": _visit(store),
    }
    with store.file("bob/log.txt", "a") as file:
        file.write("going on\n")
    found["files"] = [_file(store, "bob/log.txt"), store.delete_file("large.bin")]
    if forget:
        found["forget"] = store.forget("ann").had_key
    found["left"] = {
        "pair": _some(store.get("users/ann"), "value"),
        "workflows": sorted(store.workflows()),
        "conversations": sorted(store.conversations()),
        "agents": sorted(agent.name for agent in store.agents()),
        "memories": sorted(store.memories()),
        "sessions": sorted(str(each.owner) for each in store.sessions()),
        "files": [each.name for each in store.files()],
    }
    return _plain(found)


def _work_off(store: Client) -> dict[str, Any]:
    def work(job: Job) -> None:
        ran.append([job.id, job.tries, _short(job.data), job.step("count", str, "counted now")])

    found: dict[str, Any] = {"added again": queue(store, "waiting").add(None, id="a").new}
    queue(store, "waiting").add(None, id="new in the group", group="ann")
    found["dead"] = _refusal(queue(store, "ended").job("dead").result, timeout=TIMEOUT_S)
    found["retried"] = [queue(store, "ended").job(id).retry() for id in ("dead", "cancelled")]
    found["cancelled"] = queue(store, "later").job("delayed").cancel()
    for name in ("waiting", "ended", "later", "crashed"):
        ran = found[name] = []
        queue(store, name, retries=1).work(work, until_empty=True)
        found[f"{name}, at the end"] = _some(queue(store, name).stats(), "waiting running done cancelled")
    timed: SimpleQueue[Job] = SimpleQueue()
    with queue(store, "timed").worker(timed.put):
        job = timed.get(timeout=TIMEOUT_S)
    found["timed"] = [job.id.partition("@")[0], job.data]
    return found


def _resume(store: Client) -> list[Any]:
    with store.workflow("order of bob").claim() as run:
        state = run.restore().state
        steps = [run.step(name, str, "done now") for name in ("charge", "ship")]
        run.checkpoint({**state, "step": state["step"] + 1})
        events = [_some(run.events.append("sent", id=id), "new position type") for id in ("e1", "e2")]
        run.prune(keep=1, keep_tagged=False)
    return [
        steps,
        events,
        *(_short(store.workflow(f"{of} of bob").restore().state) for of in ("order", "fork")),
    ]


def _answer(store: Client) -> list[Any]:
    waiting = sorted(store.conversations(pending=True))
    chat = store.conversation("trip of bob")
    context = chat.context(8_000, answers="m2")
    answer = chat.append({"role": "assistant", "content": "Or go to Oslo."}, answers="m2")
    return [waiting, context, answer.position, chat.append("again", id="m1").new, len(chat.pending())]


def _send(store: Client) -> list[Any]:
    agent = store.agent("billing of ann")  # with the stored table and schema
    names = "new position source target data"
    return [
        _some(agent.send("invoice", {"number": 7}, id="request-1"), names),
        _refusal(agent.send, "approved"),
        _some(store.agent("billing of ann", type=Case).send("paid", {"number": 9}), names),
        sorted(each.name for each in store.agents(state="busy")),
        _some(agent.back(), names),
        _some(store.agent("refunds", states=STATES).send("invoice"), names),
    ]


def _remember(store: Client) -> list[Any]:
    memory = store.memory("bob", embed=embed)
    again = memory.add("tests time out on mondays", kind="pattern")
    tea = memory.search("a drink")[0]
    tea.update("likes black tea")
    learned = memory.learn_from(store.conversation("trip of bob"), learn)
    texts = [each.text for each in tea.history()]
    return [again.new, again.times, texts, [each.text for each in learned], memory.count()]


def _visit(store: Client) -> list[Any]:
    cookie, anonymous = (store.get(f"cookies/{owner}").value.decode() for owner in ("bob", None))
    with store.session(cookie, keep=LONG_S) as session:
        session["cart"].append("pen")
        session["visits"] += 1
    with store.session(anonymous, keep=LONG_S) as other:
        other.log_in("eve")
    with store.session(cookie, keep=LONG_S) as session, store.session(anonymous) as ended:
        return [session.id == cookie, session.owner, dict(session), dict(other), dict(ended)]


def wait_until_expired() -> None:
    """Wait until the things of `fill_expiring` have expired."""
    time.sleep(SHORT_S + 2)


def _refusal(function: Any, *arguments: Any, **options: Any) -> str:
    try:
        function(*arguments, **options)
    except (raftstate.RaftstateError, ValueError) as error:
        return type(error).__name__
    return "not refused"


def _some(value: Any, names: str) -> list[Any]:
    """Return some attributes. Later commits may add others."""
    return [] if value is None else [getattr(value, name) for name in names.split()]


def _short(value: Any) -> Any:
    text = json.dumps(value, sort_keys=True)
    return (
        value
        if len(text) <= 60
        else f"{text[:20]}... sha256 {hashlib.sha256(text.encode()).hexdigest()[:16]}"
    )


def _plain(found: dict[str, Any]) -> dict[str, Any]:
    return json.loads(json.dumps(found, default=str))
