"""Bob names an object of Ann's. No call may show it to him, or change it."""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

import raftstate
from raftstate.client import AsyncClient
from raftstate.models.base import records
from raftstate.models.workflow.owner import WorkflowOwner
from tests.encryption.conftest import keyring
from tests.system.owners.frameworks import FRAMEWORKS
from tests.system.owners.models import MODELS
from tests.system.owners.subject import SECRET, Call, Opened, Subject
from tests.system.public.names import public_functions

pytestmark = pytest.mark.gate

SUBJECTS = MODELS | FRAMEWORKS
CASES = [
    (name, keys) for name, each in SUBJECTS.items() for keys in (True, False) if keys or not each.needs_keys
]
DELETES = {
    "conversation": ("delete", "delete with forks", "acknowledge"),
    "agent": ("delete",),
    "workflow": ("delete", "prune"),
    "client": ("delete_file",),
    "openai": ("clear_session", "pop_item"),
    "claude": ("delete", "delete a subagent"),
    "pydantic": ("delete",),
}
REQUESTS = {
    "conversation": {"messages": (3, 3), "context": (6, 6), "pending": (7, 7), "details": (2, 2)},
    "agent": {"status": (1, 1), "history": (3, 3)},
    "workflow": {"restore": (5, 4), "list": (4, 3), "steps": (3, 2)},
    "events": {"list": (4, 3)},
    "client": {"file": (2, 2)},
    "openai": {"get_items": (1, 1)},
    "claude": {"load": (2, 2), "load a subagent": (2, 2), "list_subkeys": (1, 1), "list_sessions": (1, 1)},
    "pydantic": {"load": (3, 3), "read_entry": (2, 2), "read_history": (3, 3), "list_conversations": (1, 1)},
    "langgraph": {
        "get_tuple": (4, 4),
        "get_tuple by id": (7, 7),
        "get_tuple of a subgraph": (4, 4),
        "list": (8, 8),
        "get_transcript": (6, 6),
        "get_delta_channel_history": (8, 8),
    },
}
"""The most requests of each read, in an encrypted store: with the right owner, and without one."""


@pytest.fixture
def connect(tmp_path):
    """Return a function that opens the store with keys, or the one without."""
    return lambda keys=True: raftstate.connect(
        f"sqlite:///{tmp_path}/{keys}.db", keys=keys and keyring(), timeout=60
    )


def rows_of(store: raftstate.Client) -> dict[bytes, bytes]:
    return {row.key: row.value for row in store.scan() if not row.key.startswith(b"\x07keys")}


def empty(store: raftstate.Client) -> None:
    if keys := rows_of(store):
        store.txn().then(*map(raftstate.Delete, keys)).commit()


def outcome_of(opened: Opened, call: Call, hers: dict[bytes, bytes]) -> str:
    try:
        result = opened.call(call)
        outcome = "shows" if SECRET in repr(result) else "blind"
    except (raftstate.RaftstateError, *_conflicts()) as error:
        is_refusal = isinstance(error, raftstate.InvalidArgumentError) and error.field == "owner"
        outcome = "refused" if is_refusal else repr(error)
    return outcome if hers.items() <= rows_of(opened.store).items() else "changes"


def unknown_calls(subject: Subject, kind: type) -> set[str]:
    methods = {name: it for name, it in inspect.getmembers(kind, inspect.isroutine) if name[0] != "_"}
    if subject.is_per_call:
        methods = {name: it for name, it in methods.items() if "owner" in inspect.signature(it).parameters}
    return methods.keys() - {
        name.split()[0] for name in (*subject.refused, *subject.blind, *subject.exempt.split())
    }


def faults_of(subject: Subject, store: raftstate.Client) -> Iterator[str]:
    empty(store)
    used = subject.filled(store, "bob")  # its caches say that the object is his
    yield from (f"{name} is not tried" for name in unknown_calls(subject, type(used.it)))
    hers: dict[bytes, bytes] = {}
    for name, call in (subject.refused | subject.blind).items():
        if hers != rows_of(store):
            empty(store)
            subject.filled(store, "ann")
            hers = rows_of(store)
        for opened in (used, subject.opened(store, "bob")):
            outcome = outcome_of(opened, call, hers)
            if outcome != ("refused" if name in subject.refused else "blind"):
                yield f"{name}: {outcome}"
                break
        if name in subject.blind and outcome_of(subject.opened(store, "ann"), call, hers) not in (
            "shows",
            "changes",
        ):
            yield f"{name} does nothing for Ann either"


def test_no_call_shows_or_changes_the_data_of_another_owner(connect):
    faults = []
    for name, keys in CASES:  # no parameters, because the gate would run only a sample of them
        with connect(keys) as store:
            faults += (f"{name}, {keys=}: {each}" for each in faults_of(SUBJECTS[name], store))
    assert not faults, "\n".join(faults)


def test_each_class_that_takes_an_owner_is_tried(connect):
    with connect() as store:
        tried = {type(each.open(store, "ann")).__name__ for each in SUBJECTS.values()}
    taking = (name for name, it in public_functions().items() if "owner" in inspect.signature(it).parameters)
    assert {name.split(".")[-2].removeprefix("Async") for name in taking} - tried == {
        *("Put", "RaftStore", "TypedMapping", "WebSession"),  # each write may set another owner
        *("Together", "lists", "Schedule"),  # other ways to the calls of `Client` and `Queue`
    }


def test_the_frameworks_still_read_and_delete_a_chat_without_an_owner(connect):
    with connect() as store:
        for name, reads in {
            "openai": ("get_items",),
            "claude": ("load", "list_sessions"),
            "pydantic": ("load", "read_records"),
            "langgraph": ("get_tuple", "list"),
        }.items():
            subject = SUBJECTS[name]
            subject.filled(store, None)
            bob = subject.opened(store, "bob")
            for read in reads:
                assert SECRET in repr(bob.call((subject.refused | subject.blind)[read])), read
            if name in ("openai", "claude"):
                bob.call(subject.refused[DELETES[name][0]])
                assert rows_of(store) == {}


def test_anybody_may_take_the_name_of_what_has_expired(connect, monkeypatch):
    subject = SUBJECTS["langgraph"]
    with connect() as store:
        saver = type(subject.open(store, None))(store, keep=3600)
        ann, bob = (Opened(saver, store, owner) for owner in ("ann", "bob"))
        ann.call(subject.fill[0])
        store.conversation("7", owner="ann", keep=3600).append(SECRET)
        later_ms = records.now_ms() + 7_200_000
        monkeypatch.setattr(records, "now_ms", lambda: later_ms)
        assert [bob.call(subject.refused[name]) for name in ("get_tuple", "list")] == [None, []]
        assert len(bob.call(subject.fill[0])["said"]) == 1
        assert store.conversation("7", owner="bob").delete() == []
        assert "ann" not in {row.owner for row in store.scan() if b"langgraph-ended" not in row.key}


@contextmanager
def before_requests(store: raftstate.Client, hook: Any) -> Iterator[None]:
    """Await `hook` before each request of a client. Those for encryption keys depend on the time."""
    client = getattr(store._async, "_client", store._async)

    def hooked(send: Any) -> Any:
        async def request(self: Any, *arguments: Any, **named: Any) -> Any:
            is_for_keys = any(getattr(each, "key", b"").startswith(b"\x07keys") for each in arguments)
            if self is client and not is_for_keys:
                await hook()
            return await send(self, *arguments, **named)

        return request

    with pytest.MonkeyPatch.context() as patch:
        for name in ("_read", "_execute"):
            patch.setattr(AsyncClient, name, hooked(getattr(AsyncClient, name)))
        yield


def survives_delete(subject: Subject, call: Call, store: Any, other: Any, request: int) -> bool | None:
    """Let Ann take the name before a request of Bob's delete. None: it has fewer requests."""
    hers: dict[bytes, bytes] = {}
    numbers, one_at_a_time = itertools.count(), asyncio.Lock()

    def take_name() -> None:
        empty(other)
        subject.filled(other, "ann")
        hers.update(rows_of(other))

    async def hook() -> None:
        async with one_at_a_time:
            if next(numbers) == request:
                await asyncio.to_thread(take_name)

    empty(store)
    bob = subject.filled(store, "bob")
    with before_requests(store, hook), suppress(raftstate.InvalidArgumentError, *_conflicts()):
        bob.call(call)
    return hers.items() <= rows_of(other).items() if hers else None


def _conflicts() -> tuple[type[Exception], ...]:
    return raftstate.NotFoundError, pytest.importorskip("pydantic_ai.conversation_store").ConversationConflict


@pytest.mark.parametrize(("name", "keys"), [case for case in CASES if case[0] in DELETES])
def test_a_delete_spares_an_owner_who_takes_the_name_meanwhile(connect, monkeypatch, name, keys):
    if name == "openai":
        monkeypatch.setattr("raftstate.integrations._shared.chats.openai_rows.DELETED_KEYS_MAX", 2)
    subject = SUBJECTS[name]
    with connect(keys) as store, connect(keys) as other:
        for delete in DELETES[name]:
            for request in itertools.count():
                survives = survives_delete(subject, subject.refused[delete], store, other, request)
                if survives is None:
                    break
                assert survives, (delete, request)
            assert request > 1


def test_a_read_shows_no_workflow_that_begins_right_after_the_check(connect, monkeypatch):
    subject, stored = SUBJECTS["workflow"], WorkflowOwner.stored

    async def then_ann_begins(self: WorkflowOwner, timeout: Any) -> str | None:
        owner = await stored(self, timeout)
        if self.given == "bob":
            await asyncio.to_thread(subject.filled, store, "ann")
        return owner

    monkeypatch.setattr(WorkflowOwner, "stored", then_ann_begins)
    with connect() as store:
        bob = store.workflow("7", owner="bob")
        for read in (bob.restore, bob.steps, bob.list, bob.events.list):
            empty(store)
            assert not read()
            assert rows_of(store)


def test_followers_share_no_read_with_those_of_another_owner(connect):
    async def follow_at_once(name: str, follow: Any) -> list[type]:
        async with follow("ann") as ann, follow("bob") as bob:
            for each in (ann, bob):  # a follower shares all reads but its first
                each._bind_to_loop(asyncio.get_running_loop())
                await each._read(None)
            await asyncio.to_thread(SUBJECTS[name].filled, store, "ann")
            return [*map(type, await asyncio.gather(anext(ann), anext(bob), return_exceptions=True))]

    with connect() as store:
        client = store._async
        follows = {
            "conversation": lambda owner: client.conversation("7", owner=owner).follow(),
            "agent": lambda owner: client.agent("7", owner=owner).follow(),
            "workflow": lambda owner: client.workflow("7", owner=owner).follow(),
            "events": lambda owner: client.workflow("7", owner=owner).events.follow(),
            "client": lambda owner: client.follow_file(SECRET, owner=owner),
        }
        found = []
        for name, follow in follows.items():
            empty(store)
            found.append(store._run(follow_at_once(name, follow)))
    assert found == len(follows) * [[raftstate.Update, raftstate.InvalidArgumentError]]


def requests_of(subject: Subject, name: str, store: raftstate.Client, owner: str | None) -> int:
    numbers = itertools.count()

    async def count() -> None:
        next(numbers)

    with before_requests(store, count):
        subject.opened(store, owner).call((subject.refused | subject.blind)[name])
    return next(numbers)


def test_reads_make_no_further_requests_for_the_owner(connect):
    found = {}
    with connect() as store:
        for name, reads in REQUESTS.items():
            subject = SUBJECTS[name]
            empty(store)
            subject.filled(store, "ann")
            found[name] = {
                read: tuple(requests_of(subject, read, store, owner) for owner in ("ann", None))
                for read in reads
            }
    assert found == REQUESTS
