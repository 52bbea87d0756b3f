"""How to write, read, list and delete a thing of each model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

SECRET = "private"


class Model(NamedTuple):
    """`write`, `read` and `delete` take a store, a name and an owner. `names` takes a store and filters.
    `has_names`: whether the program chooses the name, so that it can name another owner's thing.
    """

    write: Callable[..., Any]
    read: Callable[..., Any]
    delete: Callable[..., Any]
    names: Callable[..., Any]
    has_names: bool = True


def write_workflow(store, name, owner, **keep):
    with store.workflow(name, owner=owner, **keep).claim() as run:
        run.step("look", lambda: SECRET)
        run.checkpoint(SECRET, events=[{"type": SECRET}])


def write_file(store, name, owner, **keep):
    with store.file(name, "w", owner=owner, **keep) as file:
        file.write(SECRET)


def read_file(store, name, owner):
    with store.file(name, owner=owner) as file:
        return file.read()


def write_session(store, name, owner, **keep):
    with store.session(**keep) as session:
        session.log_in(owner)
        session.update(name=name, secret=SECRET)


def session_of(store, name, owner):
    return next(each for each in store.sessions(owner=owner) if each["name"] == name)


def memory_of(store, name, owner):
    return store.memory(owner).recent(kind=name)[0]


def memories(store, owner, newest_first=False, **period):
    return [each.kind for each in store.memory(owner).recent(**period)]  # always the newest first


MODELS = {
    "workflow": Model(
        write_workflow,
        lambda store, name, owner: store.workflow(name, owner=owner).restore(),
        lambda store, name, owner: store.workflow(name, owner=owner).delete(),
        lambda store, **filters: store.workflows(**filters),
    ),
    "conversation": Model(
        lambda store, name, owner, **keep: store.conversation(name, owner=owner, **keep).append(SECRET),
        lambda store, name, owner: store.conversation(name, owner=owner).messages(),
        lambda store, name, owner: store.conversation(name, owner=owner).delete(),
        lambda store, **filters: store.conversations(**filters),
    ),
    "agent": Model(
        lambda store, name, owner, **keep: store.agent(
            name, states={"new": {"ask": "new"}}, owner=owner, **keep
        ).send("ask", {"why": SECRET}),
        lambda store, name, owner: store.agent(name, owner=owner).data(),
        lambda store, name, owner: store.agent(name, owner=owner).delete(),
        lambda store, **filters: (each.name for each in store.agents(**filters)),
    ),
    "files": Model(
        write_file,
        read_file,
        lambda store, name, owner: store.delete_file(name, owner=owner),
        lambda store, **filters: (each.name for each in store.files(**filters)),
    ),
    "queue": Model(
        lambda store, name, owner, **keep: store.queue("q", **keep).add(SECRET, id=name, owner=owner),
        lambda store, name, owner: store.queue("q").job(name).data,
        lambda store, name, owner: store.queue("q").job(name).delete(),
        lambda store, **filters: (each.id for each in store.queue("q").jobs(**filters)),
        has_names=False,
    ),
    "web_session": Model(
        write_session,
        session_of,
        lambda *thing: session_of(*thing).delete(),
        lambda store, **filters: (each["name"] for each in store.sessions(**filters)),
        has_names=False,
    ),
    "memory": Model(
        lambda store, name, owner, **keep: store.memory(owner, **keep).add(SECRET, kind=name),
        lambda *thing: memory_of(*thing).text,
        lambda *thing: memory_of(*thing).delete(),
        memories,
        has_names=False,
    ),
}
