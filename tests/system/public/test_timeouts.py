"""Each public `timeout=` whose annotation has `timedelta` takes one.

The tests call the sync classes, which pass the timeout on to the async ones as it is.
"""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import Client
from raftstate.models import names
from tests.system.public.calls import (
    MINUTE,
    OBJECTS,
    OBJECTS_FOR_ONE_CALL,
    arguments,
    use,
)
from tests.system.public.names import parameters_with

pytestmark = pytest.mark.slow  # finding the calls imports all frameworks


NEVER_NEED_IT = {
    "Client.forget",  # without keys; see the test below
    "Job.join",  # outside its worker; the same
    "WorkflowRun.claim",  # it is always refused
}


class Noticed(timedelta):
    """Notes that it was converted. So a call can't pass by failing before it looks at its timeout."""

    was_converted = False

    def total_seconds(self) -> float:
        self.was_converted = True
        return super().total_seconds()


def converts_timeout(store: Client, thing: Any, call: str, name: str) -> bool:
    runs_out = call in ("wait_changed", "wait_ended", "wait_lost")  # nothing happens meanwhile
    method, timeout = getattr(thing, call), Noticed(seconds=0.1 if runs_out else 60)
    try:
        use(call, method(**arguments(store, call, method, name), timeout=timeout))
    except raftstate.RaftstateError as error:
        return timeout.was_converted and "timeout" not in str(error)
    return timeout.was_converted


def calls_with_timeout() -> list[tuple[str, str]]:
    """Return each call with its class or module. Only the library makes the objects that take a timeout."""
    found = (name.split(".") for name, parameter in parameters_with(timedelta) if parameter == "timeout")
    return sorted((kind, call) for kind, call in found if call != "__init__")


def calls_of(kind: str) -> list[str]:
    return [call for each, call in calls_with_timeout() if each == kind]


@pytest.mark.parametrize("kind", [*OBJECTS, "Together"])
@pytest.mark.parametrize("url", ["embedded"], indirect=True)
def test_each_call_takes_a_timedelta(store: Client, kind: str) -> None:
    def works(call: str, name: str) -> bool:
        if kind == "Together":
            return store.together(lambda both: converts_timeout(store, both, call, name))
        make = OBJECTS_FOR_ONE_CALL.get(f"{kind}.{call}", OBJECTS[kind])
        return converts_timeout(store, make(store, name), call, name)

    calls = calls_of(kind)
    assert calls
    failed = {call for number, call in enumerate(calls) if not works(call, f"name{number}")}
    assert {f"{kind}.{call}" for call in failed} <= NEVER_NEED_IT


async def test_the_other_calls_take_a_timedelta(tmp_path: Path) -> None:
    keys = raftstate.Keyring(lambda name: bytes(32), "first")
    async with raftstate.connect_async(
        f"sqlite:///{tmp_path / 'store.db'}", keys=keys, timeout=MINUTE
    ) as store:
        await store.workflow("one", owner="ann").checkpoint({})
        assert [name async for name in names(store, "workflow", timeout=MINUTE)] == ["one"]
        timeout = Noticed(minutes=1)
        await store.forget("ann", timeout=timeout)
        assert timeout.was_converted


@raftstate.job(timeout=MINUTE)
def child(job: raftstate.JobContext) -> int:
    return 1


@raftstate.job(retries=0)
def parent(job: raftstate.JobContext) -> list[object]:
    return [
        job.with_options(timeout=MINUTE).step("step", int, "1"),
        job.call("call", child, timeout=MINUTE),
        job.map("map", child, [None], timeout=MINUTE),
        job.join("join", [job.start("start", child)], timeout=MINUTE),
        job.receive(raftstate.Topic("go", int), timeout=MINUTE),
    ]


def test_the_calls_within_a_job_take_a_timedelta(url: str) -> None:
    assert calls_of("JobContext") == ["call", "join", "map", "receive", "with_options"]
    with raftstate.connect(url, timeout=MINUTE) as store, store.worker(parent, child):
        job = store.queue(parent).add()
        job.send(raftstate.Topic("go", int), 1)
        assert job.result(MINUTE) == [1, 1, [1], [1], 1]


def test_no_class_with_a_timeout_is_left_out() -> None:
    tested = {*OBJECTS, "Together", "JobContext", "_connect", "decorator", "names"}
    called_by_pydantic_ai = {"Waiter", "JobWaiter"}
    kinds = {kind.removeprefix("Async") for kind, _ in calls_with_timeout()}
    assert kinds == tested | called_by_pydantic_ai
