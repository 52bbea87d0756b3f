"""Makes an object of each public class, and the arguments for its methods."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import raftstate
from raftstate import Client

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
STATES = {"idle": {"go": "idle", "hand_over": "idle"}}
BLOCKS = "answer", "autosave", "campaign", "claim", "file", "lock", "semaphore"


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
    "Counter": lambda store, name: store.counter(name),
    "Election": lambda store, name: store.election(name),
    "Events": lambda store, name: workflow(store, name).events,
    "Follower": lambda store, name: workflow(store, name).follow(),
    "Job": cancelled_job,
    "Leadership": lambda store, name: store.election(name, ttl=HOUR).campaign(b"me").__enter__(),
    "Lease": lambda store, name: store.lease(HOUR).grant(),
    "Lock": lambda store, name: store.lock(name),
    "Mirror": lambda store, name: store.mirror(name).__enter__(),
    "Queue": lambda store, name: store.queue(name),
    "RateLimit": lambda store, name: store.rate_limit(name, 5, per=HOUR),
    "Registration": lambda store, name: store.register(name, b"", ttl=HOUR).__enter__(),
    "Semaphore": lambda store, name: store.semaphore(name, 2),
    "Slot": lambda store, name: store.semaphore(name, 2).slot(),
    "Txn": lambda store, name: store.txn().then(raftstate.Put(name, b"")),
    "TypedMapping": lambda store, name: store.mapping(name),
    "TypedMirror": lambda store, name: store.mapping(name).mirror().__enter__(),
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
    "Slot.release": lambda store, name: store.semaphore(name, 2, ttl=HOUR).acquire(),
    "Slot.wait_lost": lambda store, name: store.semaphore(name, 2, ttl=HOUR).acquire(),
}


def arguments(store: Client, call: str, method: Callable[..., Any], name: str) -> dict[str, Any]:
    """Return the arguments that a call needs besides its timeout."""
    by_call: dict[str, dict[str, Any]] = {
        "add_many": {"texts" if "texts" in inspect.signature(method).parameters else "data": [name]},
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
        "keys": [name],
        "limit": 2,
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
        "total": 1,
        "upto": 1,
        "value": b"a",
        "target": 1,
    }
    if isinstance(getattr(method, "__self__", None), raftstate.TypedMapping | raftstate.AsyncTypedMapping):
        by_call["update"] = {"name": name, "function": str, "default": 1}
        by_parameter["value"] = "a"
    if call == "hand_over":
        return {"to": store.agent(f"{name} other", states=STATES)}
    required = [it.name for it in inspect.signature(method).parameters.values() if it.default is it.empty]
    return by_call.get(call) or {each: by_parameter.get(each, name) for each in required}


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
