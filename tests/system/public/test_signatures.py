"""All public functions and methods keep what their signatures promise."""

from __future__ import annotations

import asyncio
import inspect
import re
import typing
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

import raftstate
from raftstate._util.sync_wrapper import SyncWrapper
from tests.system.public.names import methods_of, parameters_with, public_functions, short

pytestmark = pytest.mark.slow  # the first test imports all frameworks


def test_the_search_finds_methods_of_all_kinds() -> None:
    found = set(map(short, public_functions()))
    assert found > {
        *("_connect.connect", "Client.workflow", "AsyncJobContext.store", "Subject.missing"),
        *("testing.raftstate_url", "LocalCluster.kill", "RaftSaver.put", "running.run_agent"),
    }


def test_all_annotations_can_be_resolved() -> None:
    failed = {}
    for name, function in public_functions().items():
        try:
            typing.get_type_hints(function)
        except NameError as error:
            failed[name] = str(error)
    assert failed == {}


def test_a_sync_method_is_annotated_with_the_sync_class() -> None:
    assert typing.get_type_hints(raftstate.Client.workflow)["return"] is raftstate.Workflow
    assert typing.get_args(typing.get_type_hints(raftstate.Client.agents)["return"]) == (raftstate.Agent,)


# ---- durations


NO_DURATIONS = {"score", "relevance", "time", "now"}
IN_A_FIXED_UNIT = {
    # The frameworks define these.
    ("RaftDurability.durable_sleep", "seconds"),
    ("RaftStore.start_ttl_sweeper", "sweep_interval_minutes"),
    ("RaftStore.stop_ttl_sweeper", "timeout"),
    # Only the library makes these objects.
    ("AsyncAutosave.__init__", "every"),
    ("AsyncElection.__init__", "ttl"),
    ("AsyncLeadership.__init__", "ttl"),
    ("AsyncLock.__init__", "timeout"),
    ("AsyncLock.__init__", "ttl"),
    ("AsyncSemaphore.__init__", "timeout"),
    ("AsyncSemaphore.__init__", "ttl"),
    ("AsyncSlot.__init__", "timeout"),
    ("AsyncSlot.__init__", "ttl"),
}


def test_each_duration_takes_a_timedelta_unless_its_name_has_its_unit() -> None:
    only_float = set(parameters_with(float)) - set(parameters_with(timedelta))
    assert {
        (name, parameter)
        for name, parameter in only_float
        if not parameter.endswith("_s") and parameter not in NO_DURATIONS
    } == IN_A_FIXED_UNIT


# ---- wrong arguments

TAKE_ANY_KEYWORD = {
    # They pass it on to the user's function, or to the framework.
    *("step", "stream", "run_agent", "RaftKeyValue.__init__"),
    # As for a dict.
    "update",
    # They raise whatever they get.
    *("Definition.__call__", "AsyncWorkflowRun.claim", "WorkflowRun.claim", "AsyncTogether.watch"),
}


def hollow(kind: type) -> Any:
    """Return an object of a class without its state. Wrong arguments must fail before they need any."""
    thing: Any = object.__new__(kind)
    if issubclass(kind, SyncWrapper):
        thing._run = asyncio.run
        thing._run_read = lambda read: asyncio.run(read())
        thing._async = hollow(getattr(raftstate, f"Async{kind.__name__}"))
    return thing


def forwarding_methods() -> Iterator[tuple[type, str]]:
    """Yield the methods whose code takes any keyword. For all others, Python names the right one."""
    for name in raftstate.__all__:
        kind = getattr(raftstate, name)
        for method, function in methods_of(kind) if isinstance(kind, type) else ():
            if takes_any_keyword(function) and not {method, f"{name}.{method}"} & TAKE_ANY_KEYWORD:
                yield kind, method


def takes_any_keyword(function: Callable[..., Any]) -> bool:
    return bool(function.__code__.co_flags & inspect.CO_VARKEYWORDS)


def test_no_function_hides_behind_another_name_or_forwards_unseen() -> None:
    tested = {f"{kind.__name__}.{method}" for kind, method in forwarding_methods()} | TAKE_ANY_KEYWORD
    for name, function in public_functions().items():
        method = name.rpartition(".")[2]
        assert function.__name__ == method
        # `contextmanager` and `whole_call` pass the arguments to the function itself, which names itself.
        is_passed_on = method == "durable" or function.__code__.co_qualname.startswith("whole_call.")
        if takes_any_keyword(function) and not is_passed_on:
            assert {method, short(name)} & tested, name


def wrong_calls(method: Callable[..., Any]) -> Iterator[tuple[list[str], dict[str, Any]]]:
    """Yield arguments with a wrong keyword, and arguments without the last required one."""
    parameters = inspect.signature(method).parameters.values()
    required = ["a" for it in parameters if it.default is it.empty and it.kind is it.POSITIONAL_OR_KEYWORD]
    yield required, {"no_such": 1}
    if required:
        yield required[:-1], {}


def named_by(error: pytest.ExceptionInfo[TypeError]) -> str:
    return str(error.value).partition("()")[0]


def test_wrong_arguments_name_the_method_that_was_called() -> None:
    named = set()
    for kind, name in forwarding_methods():
        if kind not in (raftstate.JobContext, raftstate.AsyncJobContext):
            method = getattr(hollow(kind), name)
            for args, kwargs in wrong_calls(method):
                with pytest.raises(TypeError) as raised:
                    asyncio.run(method(*args, **kwargs))
                named.add((f"{kind.__name__}.{name}", named_by(raised)))
    assert len(named) > 200
    assert [(called, name) for called, name in named if called != name] == []


def test_the_annotations_of_the_clients_can_be_resolved() -> None:
    assert "encryption" in typing.get_type_hints(raftstate.AsyncClient)
    typing.get_type_hints(raftstate.Client)


def calls_of_context(job: Any) -> Iterator[tuple[str, Callable[[], Any]]]:
    for kind, name in forwarding_methods():
        if kind is type(job):
            method = getattr(job, name)
            for args, kwargs in wrong_calls(method):
                # A call without its name gets an error of its own, with an example.
                if args or next(iter(inspect.signature(method).parameters)) != "name":
                    yield f"{kind.__name__}.{name}", partial(method, *args, **kwargs)


def refused(called: str) -> AbstractContextManager[object]:
    return pytest.raises(TypeError, match=rf"^{re.escape(called)}\(\) ")


@raftstate.job(retries=0)
def misuse(job: raftstate.JobContext) -> int:
    count = 0
    for called, call in calls_of_context(job):
        with refused(called):
            call()
        count += 1
    return count


@raftstate.job(retries=0)
async def misuse_async(job: raftstate.AsyncJobContext) -> int:
    count = 0
    for called, call in calls_of_context(job):
        with refused(called):
            await call()
        count += 1
    return count


def test_wrong_arguments_name_the_method_of_a_jobs_context(url: str) -> None:
    async def run() -> list[int]:
        async with raftstate.connect_async(url) as store:
            jobs = [await store.queue(each).add() for each in (misuse, misuse_async)]
            await store.work(misuse, misuse_async, until_empty=True)
            return [await job.result(0) for job in jobs]

    assert min(asyncio.run(run())) > 10


def test_a_type_error_of_the_users_code_keeps_its_text(store: raftstate.Client) -> None:
    class Odd(str):
        def encode(self, *_: object, **__: object) -> bytes:
            raise TypeError("mine() is broken")

    with pytest.raises(TypeError, match=r"^mine\(\) is broken$"):
        store.lock(Odd("a"))
