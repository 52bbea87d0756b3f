"""Each public `timeout=` whose annotation has `timedelta` takes one.

The tests call the sync classes, which pass the timeout on to the async ones as it is.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import Client
from raftstate.models import names
from tests.system.public.test_signatures import parameters_with

pytestmark = pytest.mark.slow  # finding the calls imports all frameworks

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
STATES = {"idle": {"go": "idle", "hand_over": "idle"}}


def workflow(store: Client, name: str) -> raftstate.Workflow:
    made = store.workflow(name)
    made.checkpoint({"a": 1}, tag="first", events=[{"type": "begun"}])
    made.fork(f"{name} fork")
    return made


def conversation(store: Client, name: str) -> raftstate.Conversation:
    made = store.conversation(name, owner="ann")
    made.append("hello", id="m1")
    return made


def agent(store: Client, name: str) -> raftstate.Agent:
    made = store.agent(name, states=STATES)
    made.send("go")
    return made


def cancelled_job(store: Client, name: str) -> raftstate.Job:
    made = store.queue(name).add()
    made.cancel()
    return made


def dead_job(store: Client, name: str) -> raftstate.Job:
    queue = store.queue(name, retries=0)
    made = queue.add()
    queue.work(lambda job: job.step("fail", int, "no number"), until_empty=True)
    made.refresh()
    return made


def watch(store: Client, name: str) -> raftstate.Watch:
    return store.watch(name, start_revision=store.put(name, b"").revision)


OBJECTS: dict[str, Callable[[Client, str], Any]] = {
    "Agent": agent,
    "Client": lambda store, name: store,
    "Conversation": conversation,
    "Election": lambda store, name: store.election(name),
    "Events": lambda store, name: workflow(store, name).events,
    "Follower": lambda store, name: workflow(store, name).follow(),
    "Job": cancelled_job,
    "Leadership": lambda store, name: store.election(name, ttl=HOUR).campaign(b"me").__enter__(),
    "Lease": lambda store, name: store.lease(HOUR).grant(),
    "Lock": lambda store, name: store.lock(name),
    "Mirror": lambda store, name: store.mirror(name).__enter__(),
    "Queue": lambda store, name: store.queue(name),
    "Registration": lambda store, name: store.register(name, b"", ttl=HOUR).__enter__(),
    "Txn": lambda store, name: store.txn().then(raftstate.Put(name, b"")),
    "Watch": watch,
    "Workflow": workflow,
    "WorkflowRun": lambda store, name: workflow(store, name).claim(ttl=HOUR).__enter__(),
}
"""How to make an object of each class, ready for its calls."""
OBJECTS_FOR_ONE_CALL: dict[str, Callable[[Client, str], Any]] = {
    "Job.failed_step": dead_job,
    "Lease.grant": lambda store, name: store.lease(60),
    "Lock.release": lambda store, name: store.lock(name, ttl=HOUR).__enter__(),
    "Lock.wait_lost": lambda store, name: store.lock(name, ttl=HOUR).__enter__(),
}
NEVER_NEED_IT = {
    "Client.forget",  # without keys; see the test below
    "Job.join",  # outside its worker; the same
    "WorkflowRun.claim",  # it is always refused
}


def arguments(store: Client, call: str, method: Callable[..., Any], name: str) -> dict[str, Any]:
    """Return the arguments that a call needs besides its timeout."""
    by_call: dict[str, dict[str, Any]] = {
        "autosave": {"every": MINUTE},
        "file": {"name": name, "mode": "w"},
        "fork": {"name": f"{name} other"},
        "merge": {"other": f"{name} fork"},
        "prune": {"keep": 1},
        "range": {"prefix": name},
        "scan": {"prefix": name},
        "set_limits": {"limit": 1},
    }
    by_parameter = {
        "changes": {"a": 1},
        "erased": 1,
        "event": "go",
        "function": lambda both: both.put(name, b""),
        "id": "m1",
        "items": [(name, b"")],
        "max_tokens": 100,
        "names": [name],
        "old": "first",
        "client_address": "127.0.0.1:2",
        "peer_address": "127.0.0.1:1",
        "question": "m1",
        "reducer": lambda state, event: state,
        "revision": 1,
        "rights": [],
        "roles": [],
        "time": datetime.now(UTC),
        "upto": 1,
        "value": b"a",
        "target": 1,
    }
    if call == "hand_over":
        return {"to": store.agent(f"{name} other", states=STATES)}
    required = [it.name for it in inspect.signature(method).parameters.values() if it.default is it.empty]
    return by_call.get(call) or {each: by_parameter.get(each, name) for each in required}


class Noticed(timedelta):
    """Notes that it was converted. So a call can't pass by failing before it looks at its timeout."""

    was_converted = False

    def total_seconds(self) -> float:
        self.was_converted = True
        return super().total_seconds()


BLOCKS = "answer", "autosave", "campaign", "claim", "file", "lock"


def use(call: str, result: Any) -> None:
    """Use the result of a call, so that it sends its requests."""
    if call in BLOCKS:
        with result as entered:
            if call == "autosave":
                entered.set({"a": 2})
    elif call == "session":
        with result:
            result["a"] = 1
    elif call == "memory":
        result.add("likes tea")
    elif isinstance(result, Iterator):
        next(result, None)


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
