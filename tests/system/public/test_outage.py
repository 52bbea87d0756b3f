"""Each public call with `timeout=` ends by that timeout during an outage.

The client's own timeout is a day. So a call that falls back on it doesn't end at all.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate import Client
from raftstate.models import names
from raftstate.testing import LocalCluster
from tests.support.waiting import HANG_S, until
from tests.system.public.calls import BLOCKS, OBJECTS, OBJECTS_FOR_ONE_CALL, arguments, use
from tests.system.public.names import public_functions, short

DAY_S, SHORT_S = 86_400, 0.2
KEYS = raftstate.Keyring(lambda name: bytes(32), "k")


def attempt(store: Client, name: str) -> raftstate.Together:
    made = raftstate.AsyncTogether(store._async, None)
    store._run(made._begin(0))
    return raftstate.Together(made, store._run)


MAKERS: dict[str, Callable[[Client, str], Any]] = {
    **OBJECTS,
    **OBJECTS_FOR_ONE_CALL,
    "Together": attempt,
    "Watch": lambda store, name: store.watch(name).__enter__(),
    "Job.cancel": lambda store, name: store.queue(name).add(),
    "names": lambda store, name: SimpleNamespace(
        _async=SimpleNamespace(names=partial(names, store._async, "workflow"))
    ),
}
NOT_CALLED = {
    # These limit a job, a step or a stored wait. A job waits out an outage.
    *("Client.queue", "Together.queue", "decorator.job", "WorkflowRun.with_options"),
    *("Job.join", "Job.receive", "Job.with_options", "JobWaiter.wait", "Waiter.wait"),
    *(f"JobContext.{call}" for call in ("call", "join", "map", "receive", "with_options")),
    # For Django, it is the life of an entry. For LangGraph, it is the wait for a thread.
    *(
        "RaftCache.add",
        "RaftCache.set",
        "RaftCache.set_many",
        "RaftCache.touch",
        "RaftStore.stop_ttl_sweeper",
    ),
    # These set the client's own timeout.
    *("_connect.connect", "_connect.connect_async", "Client.__init__"),
    # Only the library calls these, for the calls that are tested.
    *("Semaphore.__init__", "Slot.__init__"),
    *(
        f"{kind}.__init__"
        for kind in ("Answer", "Leadership", "Lock", "Memory", "Scan", "Together", "WorkflowRun")
    ),
}
OUTCOMES = {
    **dict.fromkeys(
        ("Follower.next", "Mirror.sync", "Mirror.wait_changed", "Watch.next"),
        "DeadlineError",
    ),
    **dict.fromkeys(("TypedMirror.sync", "TypedMirror.wait_changed"), "DeadlineError"),
    **dict.fromkeys(("Leadership.wait_lost", "Lease.wait_ended", "Lock.wait_lost"), "WaitTimeoutError"),
    **dict.fromkeys(("Together.erase", "WorkflowRun.claim"), "FailedPreconditionError"),
    **{
        f"Client.{call}": "IndefiniteError"
        for call in ("add_user", "remove_role", "remove_user", "rotate_token", "set_role", "set_user_roles")
    },
    "Slot.wait_lost": "WaitTimeoutError",
    "Together.put": "returns",
}
"""How calls end, unless they raise `NoLeaderError`."""
WITH_A_TIMER = {
    *("Client.semaphore", "Semaphore.acquire", "Slot.acquire"),
    *("Client.lock", "Election.campaign", "Follower.next", "Lock.acquire", "Mirror.wait_changed"),
    *("TypedMirror.wait_changed", "Watch.next"),
}
"""These waits cancel their reads when the time is over."""


async def use_async(call: str, make: Callable[[], Any]) -> None:
    """Like `use`."""
    result = make()
    if call in BLOCKS:
        async with result as entered:
            if call == "autosave":
                entered.set({"a": 2})
    elif call == "session":
        async with result:
            result["a"] = 1
    elif call == "memory":
        await result.add("likes tea")
    elif isinstance(result, AsyncIterator):
        await anext(result, None)
    else:
        await result


def prepare(store: Client, title: str, name: str, timeout: float) -> Callable[[], None]:
    """Return a function that makes a call such as "AsyncJob.result". Raises KeyError for an unknown class."""
    kind, call = title.removeprefix("Async").split(".")
    thing = MAKERS.get(f"{kind}.{call}", MAKERS[kind])(store, name)
    if not title.startswith(("Async", "names")):
        method = getattr(thing, call)
        given = arguments(store, call, method, name)
        return lambda: use(call, method(**given, timeout=timeout))
    thing = store._async.txn().then(raftstate.Put(name, b"")) if kind == "Txn" else thing._async
    method = getattr(thing, call)
    given = {key: getattr(it, "_async", it) for key, it in arguments(store, call, method, name).items()}
    return lambda: store._run(use_async(call, partial(method, **given | {"timeout": timeout})))


def titles(is_async: bool) -> list[str]:
    functions = public_functions().items()
    found = {short(name) for name, it in functions if "timeout" in inspect.signature(it).parameters}
    assert {each.removeprefix("Async") for each in found} >= NOT_CALLED
    return sorted(
        each
        for each in found
        if each.removeprefix("Async") not in NOT_CALLED and each.startswith(("Async", "names")) == is_async
    )


def outcome(call: Future[Any]) -> str:
    if not call.done():
        return "hangs"
    return "returns" if call.exception() is None else type(call.exception()).__name__


@pytest.mark.processes
@pytest.mark.gate
@pytest.mark.parametrize(
    ("is_async", "keys"),
    [(False, None), (True, None), pytest.param(True, KEYS, marks=pytest.mark.slow)],
    ids=["threads", "asyncio", "keys"],
)
def test_each_call_ends_with_its_error(tmp_path: Path, is_async: bool, keys: Any) -> None:
    with (
        ThreadPoolExecutor(500) as threads,
        LocalCluster(tmp_path, nodes=1, port=0) as cluster,
        raftstate.connect(cluster.url, timeout=DAY_S, keys=keys) as store,
    ):
        calls = {it: prepare(store, it, f"name{at}", SHORT_S) for at, it in enumerate(titles(is_async))}
        cluster.kill("n1")
        # Until the client has noticed, a write may be sent, and so be indefinite.
        for probe in (partial(store.put, "a", b""), partial(store.get, "a")):
            ask = partial(threads.submit, probe, timeout=SHORT_S)
            until(lambda ask=ask: isinstance(ask().exception(), raftstate.NoLeaderError))
        running = {title.removeprefix("Async"): threads.submit(call) for title, call in calls.items()}
        wait(running.values(), HANG_S)
        found = {title: outcome(call) for title, call in running.items()}
    outcomes = OUTCOMES if keys else OUTCOMES | {"Client.forget": "FailedPreconditionError"}
    assert found == {title: outcomes.get(title, "NoLeaderError") for title in found}


@pytest.mark.slow
@pytest.mark.parametrize("keys", [None, KEYS], ids=["clear", "keys"])
def test_no_later_request_has_the_clients_timeout(
    tmp_path: Path, keys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An outage may begin in the middle of a call."""
    current, unlimited = ContextVar("current", default=""), set()

    def noting(timeout: Any) -> float:
        if timeout_s(timeout) == DAY_S:
            unlimited.add(current.get())
        return timeout_s(timeout)

    with raftstate.connect(f"embedded:{tmp_path}/store", timeout=DAY_S, keys=keys) as store:
        timeout_s = store._async._timeout_s
        monkeypatch.setattr(store._async, "_timeout_s", noting)
        for at, title in enumerate(titles(is_async=True)):
            call = prepare(store, title, f"name{at}", SHORT_S)
            current.set(title.removeprefix("Async"))
            with suppress(raftstate.RaftstateError):  # such as for an unknown user; only the requests matter
                call()
            current.set("")
    # The timeout of a claim is not for the end of its block. "": the preparations.
    assert unlimited - WITH_A_TIMER - {"Workflow.claim"} == {""}
