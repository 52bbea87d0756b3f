"""Classes for threads offer the calls of their async classes."""

from __future__ import annotations

import asyncio
import inspect
import traceback
import typing

import pytest

import raftstate
from raftstate._util.sync_wrapper import SyncWrapper, blocking
from raftstate.models import AsyncConversation, AsyncEvents, AsyncWorkflow, Conversation, Events, Workflow

FACES = [
    (raftstate.Client, raftstate.AsyncClient),
    (raftstate.Lease, raftstate.AsyncLease),
    (raftstate.Txn, raftstate.AsyncTxn),
    (raftstate.Lock, raftstate.AsyncLock),
    (raftstate.Semaphore, raftstate.AsyncSemaphore),
    (raftstate.Leadership, raftstate.AsyncLeadership),
    (raftstate.Election, raftstate.AsyncElection),
    (raftstate.Mirror, raftstate.AsyncMirror),
    (raftstate.Counter, raftstate.AsyncCounter),
    (raftstate.RateLimit, raftstate.AsyncRateLimit),
    (Workflow, AsyncWorkflow),
    (Conversation, AsyncConversation),
    (Events, AsyncEvents),
]
GIVEN_A_FUNCTION = {(raftstate.Client, "together")}
"""These take a plain function where the async call takes an async one."""


@pytest.mark.parametrize(("face", "inner"), FACES, ids=lambda kind: kind.__name__)
def test_calls_look_like_the_async_ones_but_are_plain_methods(face: type, inner: type) -> None:
    calls = [name for name in vars(face) if callable(vars(face)[name]) and not name.startswith("_")]
    assert calls
    for name in calls:
        call, there = getattr(face, name), inspect.signature(getattr(inner, name))
        here = inspect.signature(call)
        if (face, name) in GIVEN_A_FUNCTION:
            assert [*here.parameters] == [*there.parameters], name
        else:
            assert here.parameters == there.parameters, name
        # Where the async method returns a handle, the sync one returns the sync class for it.
        returned = [str(each.return_annotation).removeprefix("models.") for each in (here, there)]
        assert returned[0] == returned[1].removeprefix("Async"), name
        assert call.__doc__, name
        assert not inspect.iscoroutinefunction(inspect.unwrap(call)), name


def test_both_clients_have_the_same_public_calls() -> None:
    def calls_of(kind: type) -> set[str]:
        return {name for name in dir(kind) if not name.startswith("_") and callable(getattr(kind, name))}

    assert calls_of(raftstate.Client) == calls_of(raftstate.AsyncClient)
    others = {name for name in dir(raftstate.AsyncClient) if not name.startswith("_")}
    assert others - set(dir(raftstate.Client)) == {"encryption", "is_one_commit", "outside"}  # for the models


def test_documentation_and_types_are_those_for_threads() -> None:
    assert "with store.watch(" in raftstate.Client.watch.__doc__
    assert "async " not in raftstate.Client.watch.__doc__
    assert typing.get_type_hints(raftstate.Client.put)["return"] is raftstate.PutResult


def test_a_forwarding_method_has_the_parameters_of_its_source_and_its_own_result() -> None:
    forwarding, source = raftstate.Queue.jobs, raftstate.AsyncQueue.jobs
    assert inspect.signature(forwarding).parameters == inspect.signature(source).parameters
    assert inspect.signature(forwarding).return_annotation == "Iterator[Job[In, Out]]"
    hints, source_hints = typing.get_type_hints(forwarding), typing.get_type_hints(source)
    assert hints.pop("return") != source_hints.pop("return")
    assert hints == source_hints


class AsyncDoor:
    async def open(self) -> str:
        return "open"

    async def fail(self) -> None:
        raise KeyError("shut")


class AsyncHeavyDoor(AsyncDoor):
    async def open(self) -> str:
        return "open at last"


class Door(SyncWrapper[AsyncDoor]):
    open = blocking(AsyncDoor.open)
    fail = blocking(AsyncDoor.fail)


def test_a_subclass_of_the_async_class_may_replace_a_method() -> None:
    assert Door(AsyncDoor(), asyncio.run).open() == "open"
    assert Door(AsyncHeavyDoor(), asyncio.run).open() == "open at last"


def test_a_traceback_names_the_call() -> None:
    with pytest.raises(KeyError) as raised:
        Door(AsyncDoor(), asyncio.run).fail()
    assert traceback.extract_tb(raised.value.__traceback__)[1].name == "fail"
