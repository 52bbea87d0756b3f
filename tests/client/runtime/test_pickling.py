"""A spawned child can't get its parent's client, and the error says what to do instead."""

from __future__ import annotations

import copy
import importlib
import multiprocessing
import pickle
from typing import Any

import pytest

import raftstate
from raftstate.integrations._shared.clients import WithClient

ADVICE = "A child process must connect by itself"


@pytest.fixture(params=["in clear", "with keys"])
def options(request, tmp_path) -> dict[str, Any]:
    keys = raftstate.Keyring(lambda _: bytes(32), "first") if request.param == "with keys" else False
    return {"url": f"sqlite:///{tmp_path}/state.db", "keys": keys}


def assert_refused(*holders: object) -> None:
    for holder in holders:
        with pytest.raises(TypeError, match=ADVICE):
            pickle.dumps(holder)


def unopened(store: Any) -> list[object]:
    """Return a client, and the objects that it makes without a call to the store."""
    return [
        store,
        store.agent("a", states={"idle": {"go": "idle"}}),
        store.conversation("c"),
        store.conversation("c").answer("why?"),
        store.conversation("c").follow(),
        store.election("e"),
        store.election("e").observe(),
        store.follow_file("f"),
        store.lease(60),
        store.lock("l"),
        store.memory("m"),
        store.mirror("k"),
        store.queue("q"),
        store.queue("q").worker(lambda job: None),
        store.scan(prefix="k"),
        store.txn(),
        store.watch("k"),
        store.workflow("w"),
        store.workflow("w").claim(),
        store.workflow("w").events,
    ]


@pytest.mark.gate
def test_a_client_for_threads_and_its_objects_refuse(options):
    with raftstate.connect(**options) as store:
        assert_refused(*unopened(store))
        job = store.queue("q").add(1)
        with (
            store.lock("l") as lock,
            store.lease(60) as lease,
            store.watch("k") as watch,
            store.workflow("w").claim() as run,
            run.autosave() as autosave,
        ):
            assert_refused(store, job, lock, lease, watch, run, autosave, store.memory("m").add("tea"))
        store.together(assert_refused)
        store.queue("q").work(assert_refused, until_empty=True)
        assert job.result(timeout=0) is None


@pytest.mark.gate
async def test_a_client_for_asyncio_and_its_objects_refuse(options):
    async def refuse(holder: object) -> None:
        assert_refused(holder)

    async with raftstate.connect_async(**options) as store:
        assert_refused(*unopened(store))
        job = await store.queue("q").add(1)
        async with (
            store.lock("l") as lock,
            store.lease(60) as lease,
            store.watch("k") as watch,
            store.workflow("w").claim() as run,
            run.autosave() as autosave,
            store.file("f", "w") as file,
        ):
            assert_refused(store, job, lock, lease, watch, run, autosave, file)
        await store.together(refuse)
        await store.queue("q").work(refuse, until_empty=True)
        assert await job.result(timeout=0) is None


@pytest.mark.parametrize(
    ("package", "module", "make"),
    [
        ("langgraph", "langgraph", lambda module, store, _: module.RaftSaver(store)),
        ("langgraph", "langgraph", lambda module, _, store: module.AsyncRaftSaver(store)),
        ("langgraph", "langgraph", lambda module, store, _: module.RaftStore(store)),
        ("langgraph", "langgraph", lambda module, store, _: module.RaftCache(store)),
        ("agents", "openai_agents", lambda module, store, _: module.RaftSession("s", store)),
        ("key_value.aio", "fastmcp", lambda module, _, store: module.RaftKeyValue(store)),
        ("claude_agent_sdk", "claude_agent_sdk", lambda module, _, store: module.RaftSessionStore(store)),
        ("pydantic_ai", "pydantic_ai", lambda module, _, store: module.RaftConversationStore(store)),
    ],
)
def test_integrations_refuse(package, module, make):
    pytest.importorskip(package)
    url = "raftstate://127.0.0.1:1"  # no call is made
    with raftstate.connect(url) as store:
        integration = importlib.import_module(f"raftstate.integrations.{module}")
        assert_refused(make(integration, store, raftstate.connect_async(url)))


def test_starting_a_spawned_child_refuses(options):
    with raftstate.connect(**options) as store, pytest.raises(TypeError, match=ADVICE):
        multiprocessing.get_context("spawn").Process(target=print, args=(store,)).start()


def test_a_shallow_copy_shares_the_connection(options):
    with raftstate.connect(**options) as store:
        store.put("k", b"v")
        for holder in unopened(store):
            assert vars(copy.copy(holder)) == vars(holder)
        assert copy.copy(store).get("k").value == b"v"


async def test_a_deep_copy_of_an_unused_client_is_a_client_of_its_own(options):
    store = raftstate.connect_async(**options)
    copied, chat = copy.deepcopy([store, store.conversation("c")])
    await store.close()
    async with copied:
        await chat.append("hello")
        assert [each.content for each in await copied.conversation("c").messages()] == ["hello"]


class Reconnects:
    def __getstate__(self):
        state = copy.copy(super().__getstate__())
        del state["client"]
        return state

    def __setstate__(self, state):
        self.__init__(state["url"])


class Reconnecting(WithClient, Reconnects):
    def __init__(self, url):
        self.url = url
        self._open(url)


class WithSlot(WithClient):
    __slots__ = ("tenant",)


def test_a_subclass_can_leave_the_client_out_and_a_copy_keeps_slots():
    with Reconnecting("raftstate://127.0.0.1:1") as holder, pickle.loads(pickle.dumps(holder)) as other:
        assert (other.url, other.client is holder.client) == (holder.url, False)
        slotted = WithSlot()
        slotted.client, slotted.tenant = holder.client, "ann"
        assert copy.copy(slotted).tenant == "ann"
        assert_refused(slotted)
