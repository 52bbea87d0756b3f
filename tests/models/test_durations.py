"""Each duration of the models takes seconds or a timedelta. The signatures tell which there are."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from datetime import timedelta
from itertools import count
from typing import Any

import pytest

import raftstate
from raftstate import models

CLIENTS = [raftstate.Client, raftstate.AsyncClient]
OF_MODELS = [each for name in models.__all__ if inspect.isclass(each := getattr(models, name))]
NO_DURATIONS = {"score"}
_numbers = count()


def durations_of(kind: type) -> Iterator[tuple[str, inspect.Parameter]]:
    for name, method in inspect.getmembers(kind, inspect.isfunction):
        if not name.startswith("_") and ".models." in method.__module__:
            for each in inspect.signature(method).parameters.values():
                is_number = re.match(r"(float|timedelta)\b", str(each.annotation))
                if is_number and each.name not in NO_DURATIONS:
                    yield name, each


def test_annotations_allow_a_timedelta() -> None:
    """A `timeout` for requests to the store is the client's argument, and only passed on."""

    def limits_requests(method: Callable[..., object], argument: inspect.Parameter) -> bool:
        return argument.name == "timeout" and "WaitTimeoutError" not in (method.__doc__ or "")

    wrong = [
        f"{kind.__name__}.{name}({each})"
        for kind in (*CLIENTS, *OF_MODELS)
        for name, each in durations_of(kind)
        if not each.annotation.startswith("float | timedelta")
        and not limits_requests(getattr(kind, name), each)
    ]
    assert wrong == []


def workflow(store: raftstate.Client, name: str) -> models.Workflow:
    made = store.workflow(name)
    made.checkpoint({"n": 1})
    return made


def conversation(store: raftstate.Client, name: str) -> models.Conversation:
    made = store.conversation(name)
    made.append("hi", id="m1", pending=True)
    return made


def done_job(store: raftstate.Client, name: str) -> models.Job:
    job = store.queue(name).add()
    store.queue(name).work(lambda job: None, until_empty=True)
    return job


THINGS: dict[type, Callable[[raftstate.Client, str], Any]] = {
    raftstate.Client: lambda store, name: store,
    models.Agent: lambda store, name: store.agent(name, states={"idle": {"go": "idle"}}),
    models.Conversation: conversation,
    models.Events: lambda store, name: workflow(store, name).events,
    models.Follower: lambda store, name: conversation(store, name).follow(),
    models.Job: done_job,
    models.Memory: lambda store, name: store.memory(name),
    models.Queue: lambda store, name: store.queue(name),
    models.Remembered: lambda store, name: store.memory(name).add("a fact"),
    models.WebSession: lambda store, name: store.session(),
    models.Workflow: workflow,
    models.WorkflowRun: lambda store, name: store.workflow(name).claim(),
}
"""Makes an object of each class for threads. These classes call the ones for asyncio."""
ARGUMENTS: dict[str, Any] = {"function": lambda *_: None, "id": "m1", "question": "m1", "event": "go"}
"""Other required arguments get a new name."""


def outcome(store: raftstate.Client, kind: type, name: str, argument: str, duration: object) -> str:
    """Make a call on a new object, and return the name of its error, if there is one."""
    unique = f"thing {next(_numbers)}"
    method = getattr(THINGS[kind](store, unique), name)
    required = [
        ARGUMENTS.get(each.name, f"other {unique}")
        for each in inspect.signature(method).parameters.values()
        if each.default is each.empty and each.kind < each.VAR_POSITIONAL
    ]
    options = {"work": {"until_empty": True}, "file": {"mode": "w"}}.get(name, {})
    try:
        result = method(*required, **options, **{argument: duration})
        if isinstance(result, AbstractContextManager):
            with result:
                pass
        elif isinstance(result, Iterator):
            next(result, None)
    except Exception as error:  # noqa: BLE001 - made-up arguments cause all kinds
        return f"{type(error).__name__} {getattr(error, 'field', '')}"
    return ""


@pytest.mark.gate
@pytest.mark.parametrize(
    "kind",
    [each for each in (*CLIENTS, *OF_MODELS) if "Async" not in each.__name__ and any(durations_of(each))],
    ids=lambda kind: kind.__name__,
)
def test_a_timedelta_does_what_its_seconds_do(url: str, kind: type) -> None:
    with raftstate.connect(url, timeout=60) as store:
        with_seconds, with_timedelta = (
            {
                f"{name}({each.name}=)": outcome(store, kind, name, each.name, duration)
                for name, each in durations_of(kind)
            }
            for duration in (30, timedelta(seconds=30))
        )
    assert with_timedelta == with_seconds
