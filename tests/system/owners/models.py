"""All calls of the models."""

from __future__ import annotations

from functools import partial

from tests.system.owners.subject import SECRET, Opened, Subject, calls, calls_with_owner, within

STATES = {"on": {"go": SECRET}, SECRET: {"go": SECRET}}
FOLLOW = {"follow": lambda o: within(o.it.follow(), next)}


def _write(o: Opened, mode: str = "w") -> None:
    within(o.store.file(SECRET, mode, owner=o.owner), lambda file: file.write(SECRET))


def _in_clerk(o: Opened, **arguments: object) -> None:
    """Hand over from an agent that leaves no trace, because its history would note a refusal."""
    clerk = o.store.agent("clerk", states=STATES)
    try:
        clerk.hand_over(**arguments)
    finally:
        clerk.delete()


def _memory_id(o: Opened) -> str:
    return o.store.memory("ann").recent()[0].id


MODELS = {
    "conversation": Subject(
        lambda store, owner: store.conversation("7", owner=owner),
        (lambda o: o.it.append(SECRET, id="m", pending=True),),
        calls("assigned details latest length messages metadata migrate owner pending summary title")
        | calls("unfinished delete erase")
        | calls("acknowledge append assign fork set_title", "m")
        | calls("context", 100)
        | calls("edit", "m", "new")
        | calls("summarize", "short", upto=1)
        | calls("update_metadata", {"a": 1})
        | FOLLOW
        | {
            "append again": lambda o: o.it.append("", id="m"),
            "answer": lambda o: within(o.it.answer("m"), lambda answer: answer.write("hi")),
            "assign by a hand-over": lambda o: _in_clerk(o, to="other", context=o.it),
            "delete with forks": lambda o: o.it.delete(forks=True),
            "fork for oneself": lambda o: o.it.fork("8", after=1, owner=o.owner),
            "messages for a memory": lambda o: o.store.memory(o.owner).learn_from(o.it, lambda _: "[]"),
        },
    ),
    "agent": Subject(
        lambda store, owner: store.agent("7", states=STATES, owner=owner),
        (lambda o: o.it.send("go", SECRET, id="e"),),
        calls("back data declare delete history latest state stats status")
        | calls("allows hand_over send", "go")
        | FOLLOW
        | {
            "send again": lambda o: o.it.send("go", id="e"),
            "hand_over to it": lambda o: _in_clerk(o, to=o.it),
        },
    ),
    "workflow": Subject(
        lambda store, owner: store.workflow("7", owner=owner),
        (
            lambda o: within(o.it.claim(), lambda run: run.step("s", lambda: SECRET)),
            lambda o: o.it.checkpoint(0),
            lambda o: o.it.checkpoint(SECRET, tag="t", events=[{"type": SECRET}]),
        ),
        calls("delete failed_attempts list owner restore roll_back runs steps verify")
        | calls("checkpoint diff fork merge", "t")
        | calls("prune", 1)
        | FOLLOW
        | {
            "autosave": lambda o: within(o.it.autosave(), lambda autosave: autosave.set(1)),
            "claim": lambda o: within(o.it.claim(), repr),
            "restore by id": lambda o: o.it.restore(o.store.workflow("7").list()[0].id),
            "restore by tag": lambda o: o.it.restore(tag="t"),
            "restore what is whole": lambda o: o.it.restore(skip_damaged=True),
        },
    ),
    "events": Subject(
        lambda store, owner: store.workflow("7", owner=owner).events,
        (lambda o: o.it.append(SECRET, id="e"),),
        calls("list")
        | calls("append", "new")
        | {"append again": lambda o: o.it.append("new", id="e")}
        | calls("replay", lambda _, event: event, None)
        | FOLLOW,
    ),
    "memory": Subject(
        lambda store, owner: store.memory(owner),
        (lambda o: o.it.add(f"card {SECRET}"),),
        {},
        calls("recent text delete erase")
        | calls("search", "card")
        | {
            "count": lambda o: o.it.count() * SECRET,
            "get": lambda o: o.it.get(_memory_id(o)),
            "forget": lambda o: o.it.forget(_memory_id(o)),
            "add": lambda o: o.it.forget(o.it.add(f"card {SECRET}").id),
            "add_many": lambda o: o.it.forget(o.it.add_many([f"card {SECRET}"])[0].id),
            "reembed": lambda o: o.store.memory(o.owner, embed=lambda texts: [[1.0]] * len(texts)).reembed(),
        },
        exempt="learn_from",  # see the conversation
    ),
    "queue": Subject(
        lambda store, _: store.queue("q"),
        (
            lambda o: o.it.add(SECRET, id=SECRET, owner=o.owner, labels={"a": "b"}),
            lambda o: o.it.add(id="ended", owner=o.owner).cancel(),
        ),
        calls_with_owner("add", id=SECRET)
        | calls_with_owner("add_many", [1], ids=[SECRET])
        | calls_with_owner("send_or_add", SECRET, "topic")
        | {"add in its place": lambda o: o.it.add(id=SECRET, owner=o.owner, replace=True)},
        calls_with_owner("jobs")
        | calls_with_owner("cancel_all", status="waiting")
        | calls_with_owner("retry_all", status="cancelled")
        | {"jobs by label": lambda o: o.it.jobs(owner=o.owner, labels={"a": "b"})},
        is_per_call=True,
    ),
    "client": Subject(
        lambda store, _: store,
        (
            _write,
            lambda o: o.it.agent(SECRET, states=STATES, owner=o.owner).send("go"),
            lambda o: o.it.conversation(SECRET, owner=o.owner).append("hi", pending=True),
            lambda o: o.it.workflow(SECRET, owner=o.owner).checkpoint(1, tag="t"),
            lambda o: o.it.queue("q").add(id=SECRET, owner=o.owner, labels={"a": "b"}),
            lambda o: within(o.it.session(), lambda it: (it.update(a=SECRET), it.log_in(o.owner))),
        ),
        calls_with_owner("delete_file", SECRET)
        | {
            "file": lambda o: within(o.it.file(SECRET, owner=o.owner), lambda file: file.read()),
            "file to write": _write,
            "file to append": partial(_write, mode="a"),
            "follow_file": lambda o: within(o.it.follow_file(SECRET, owner=o.owner), next),
        },
        calls_with_owner("agent_stats conversations files recent_conversations recent_workflows sessions")
        | calls_with_owner("workflows")
        | calls_with_owner("jobs", labels={"a": "b"})
        | {
            "agents": lambda o: [each.name for each in o.it.agents(owner=o.owner)],
            "conversations that wait": lambda o: o.it.conversations(owner=o.owner, pending=True),
            "workflows by tag": lambda o: o.it.workflows(owner=o.owner, tag="t"),
        },
        # The first four open the subjects above. A put sets a key's owner anew, and `forget` names no thing.
        exempt="agent conversation memory workflow put put_many forget",
        is_per_call=True,
    ),
}
