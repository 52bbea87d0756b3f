"""Each use in the table of rights in docs/operations/security.md works with exactly those rights."""

from __future__ import annotations

import re
import shlex
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.config.owner_token import read_owner_token
from raftstate.errors import PermissionDeniedError
from raftstate.models.maintenance.cache_rows import CacheEntry, CacheRows
from raftstate.supervisor import free_ports
from tests.models.older import Clock
from tests.system.docs.pages import ROOT

Use = Callable[[raftstate.Client, raftstate.AsyncClient], Awaitable[None]]
"""Uses a store with a client for threads and one for asyncio, both of the same user."""
ROWS = dict(
    re.findall(
        r'^\| (.+) \| `("rw .+")` \|$',
        (ROOT / "docs/operations/security.md").read_text("utf-8"),
        re.MULTILINE,
    )
)
"""The rights, as they are typed, by what they are for."""


async def one_workflow(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    workflow = store.workflow("ingest")
    for number in range(2):
        with workflow.claim(timeout=0) as run:
            run.step("one", lambda: 1)
            run.checkpoint({"n": number}, tag="first")
            run.checkpoint({"n": number})
            if number:
                run.delete()
    workflow.checkpoint(1)
    assert workflow.prune(keep=1, keep_tagged=False) == 0
    workflow.delete()
    assert workflow.list() == []


async def workflows(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    with store.workflow("a").claim(timeout=0) as run:
        run.events.append("begun")
        run.checkpoint(1)
    fork = store.workflow("a").fork("b")
    assert [event.type for event in fork.events.list()] == ["begun"]
    for name in store.workflows():
        store.workflow(name).delete()


async def conversations(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    chat.append("hello")
    chat.fork("d").append("bye")
    assert sorted(store.conversations()) == ["c", "d"]
    chat.erase()


async def agents(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    agent = store.agent("a", states={"on": {"go": "on"}}, keep=60)
    agent.send("go", id="1")
    agent.hand_over("b")
    assert [each.delete() for each in store.agents()] == [True, True]


async def one_queue(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    mail = store.queue("mail", keep=0)
    mail.add("x" * 2_000, group="g")
    mail.add(delay=60).cancel()
    mail.work(lambda job: job.step("one", job.log, "hello"), ttl=60, until_empty=True)
    assert mail.stats().dead == 0


async def one_memory(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    memory = store.memory("ann", keep=600)
    memory.add("likes tea").update("likes green tea")
    assert [len(each.history()) for each in memory.search("green")] == [2]
    with pytest.raises(PermissionDeniedError):
        store.memory("anna").search("green")
    assert memory.erase() == 1


async def together(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    store.together(lambda t: t.put(b"\x07together\x00own key", b""))


async def step_in(store: raftstate.Client, its: raftstate.AsyncClient) -> None:
    pytest.importorskip("starlette", reason="the web UI needs the extra ui")
    from raftstate.ui.logins import Visitor
    from raftstate.ui.views.audit_log import notes
    from raftstate.ui.views.jobs import CancelJob

    visitor, job = Visitor(its, None), store.queue("mail").add()
    await visitor.poller.ask()
    await CancelJob(queue="mail", id=job.id, why="too late").run(visitor)
    job.refresh()
    assert job.status == "cancelled"
    [note] = (await notes(visitor)).items
    assert (note.who, note.why, note.outcome) == ("step_in", "too late", "done")


async def files(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    for mode in ("wb", "ab"):
        with store.file("f", mode, keep=60) as file:
            file.write(bytes(1_500_000))
    with store.file("f", "rb") as file:
        assert [len(file.read())] == [each.size for each in store.files()] == [3_000_000]
    assert store.delete_file("f")


async def web_sessions(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    with store.session() as session:
        session["cart"] = ["book"]
        session.log_in("ann")
    with store.session(session.id, migrations=[dict]) as session:
        session["cart"].append("pen")
    assert [each.end() for each in store.sessions(owner="ann")] == [True]


async def django_cache(_: raftstate.Client, store: raftstate.AsyncClient) -> None:
    rows = CacheRows(store)
    await rows.update("k", lambda _: CacheEntry("k", until_ms=1))
    assert await rows.clear_expired() == 1


async def langgraph(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    pytest.importorskip("langgraph.graph")
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import CachePolicy

    from raftstate.integrations.langgraph import RaftCache, RaftSaver, RaftStore

    saver, memory, cache = RaftSaver(store), RaftStore(store), RaftCache(store)
    answer = StateGraph(MessagesState).add_node(
        "answer", lambda _: {"messages": "hello"}, cache_policy=CachePolicy()
    )
    graph = answer.add_edge(START, "answer").compile(checkpointer=saver, store=memory, cache=cache)
    thread: Any = {"configurable": {"thread_id": "t"}}
    for _ in range(2):
        graph.invoke({"messages": "hi"}, thread)
    memory.put(("users",), "ann", {"likes": "tea"})
    assert [item.key for item in memory.search(("users",))] == ["ann"]
    memory.delete(("users",), "ann")
    cache.clear()
    saver.delete_thread("t")


async def fastmcp(_: raftstate.Client, store: raftstate.AsyncClient) -> None:
    pytest.importorskip("fastmcp")
    from raftstate.integrations.fastmcp import RaftKeyValue

    entries = RaftKeyValue(store)
    await entries.put("k", {"v": 1}, collection="c", ttl=60)
    assert await entries.get("k", collection="c") == {"v": 1}
    await entries.delete("k", collection="c")
    await entries.cull()
    await entries.destroy_collection("c")


async def openai(store: raftstate.Client, _: raftstate.AsyncClient) -> None:
    pytest.importorskip("agents")
    from raftstate.integrations.openai_agents import RaftSession

    session = RaftSession("s", store)
    await session.add_items([{"role": "user", "content": text} for text in ("a", "b")])
    assert (await session.pop_item())["content"] == "b"
    await session.clear_session()
    assert await session.get_items() == []


async def claude(_: raftstate.Client, store: raftstate.AsyncClient) -> None:
    pytest.importorskip("claude_agent_sdk")
    from raftstate.integrations.claude_agent_sdk import RaftSessionStore

    sessions, key = RaftSessionStore(store), {"project_key": "p", "session_id": "s"}
    await sessions.append(key, [{"type": "user", "uuid": "1", "image": "x" * 9_000_000}])
    assert len(await sessions.load(key) or []) == len(await sessions.list_sessions("p")) == 1
    await sessions.delete(key)


async def pydantic_ai(_: raftstate.Client, store: raftstate.AsyncClient) -> None:
    pytest.importorskip("pydantic_ai")
    from pydantic_ai import Agent
    from pydantic_ai.conversation import Conversation
    from pydantic_ai.models.test import TestModel

    from raftstate.integrations.pydantic_ai import RaftConversationStore

    chats = RaftConversationStore(store)
    await chats.save(await Agent(TestModel()).run("hi", conversation=Conversation(conversation_id="ann")))
    assert await chats.load("ann") is not None
    await chats.delete("ann")


USES: dict[str, Use] = {
    "a worker of the workflow `ingest`, without events": one_workflow,
    "all workflows": workflows,
    "all conversations, and `erase` to erase one": conversations,
    "all agents; to hand a conversation over, also the rights to conversations": agents,
    "the queue `mail`: to add jobs and to work": one_queue,
    "`together`, besides the keys that its function uses": together,
    "actions in the web UI, besides the rights to their objects": step_in,
    "all files": files,
    "all web sessions, also those of Django": web_sessions,
    "the memories of `ann`, also through `raftstate mcp`, and `erase` to erase them": one_memory,
    "Django's cache": django_cache,
    "LangGraph: threads, store and cache": langgraph,
    "FastMCP": fastmcp,
    "OpenAI Agents SDK": openai,
    "Claude Agent SDK": claude,
    "Pydantic AI: conversations; its durable runs are workflows": pydantic_ai,
}


class Closed:
    """A node whose cluster has users."""

    def __init__(self, address: str, folder: Path) -> None:
        self.address = address
        self.root = raftstate.connect(address, token=read_owner_token(folder / "data"))
        self.root.get("k")  # with `--with-keys`, this encrypts the store
        self.root.add_user("root", ["admin"])

    def token_for(self, name: str, rights: list[str]) -> str:
        """Return the token of a new user with these rights."""
        of_keys = [] if self.root._async.encryption is None else [r"r \x07keys", r"w \x07keys\x00key/"]
        self.root.set_role(name, [*rights, *of_keys])
        return self.root.add_user(name, [name])


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Closed]:
    folder = tmp_path_factory.mktemp("roles") / "store"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with raftstate.connect(f"embedded:{folder}?listen={address}"):
        node = Closed(address, folder)
        with node.root:
            yield node


def test_every_row_of_the_table_is_tried() -> None:
    assert list(ROWS) == list(USES)


@pytest.mark.gate
@pytest.mark.parametrize("what", USES)
async def test_the_rights_in_the_docs_are_enough(closed: Closed, what: str) -> None:
    if USES[what] is one_memory and closed.root._async.encryption is not None:
        pytest.skip("with keys, `raftstate keys add` tells the right to an owner's memories")
    rights = [*shlex.split(ROWS[what]), *(["erase"] if "`erase`" in what else [])]
    if USES[what] is step_in:
        rights += shlex.split(ROWS["the queue `mail`: to add jobs and to work"])
    token = closed.token_for(USES[what].__name__, rights)
    with raftstate.connect(closed.address, token=token) as store:
        async with raftstate.connect_async(closed.address, token=token) as async_store:
            await USES[what](store, async_store)


@pytest.mark.gate
def test_a_role_for_one_model_reads_no_others_logs(closed: Closed) -> None:
    closed.root.conversation("doctor").append("my diagnosis")
    closed.root.workflow("visit").events.append("begun")
    keys = [pair.key for pair in closed.root.scan(prefix=b"\x07log\x00") if b"diagnosis" in pair.value]
    assert len(keys) == 1
    for number, what in enumerate(ROWS):
        if USES[what] in (workflows, agents, claude):
            token = closed.token_for(f"other{number}", shlex.split(ROWS[what]))
            with (
                raftstate.connect(closed.address, token=token) as store,
                pytest.raises(PermissionDeniedError),
            ):
                store.get(keys[0])
    wide = closed.token_for("wide", [r"rw \x07conversation", r"rw \x07workflow", r"rw \x07log\x00"])
    with raftstate.connect(closed.address, token=wide) as store:
        assert store.conversation("doctor").append("thanks").position == 2
        assert [event.type for event in store.workflow("visit").events.list()] == ["begun"]
        store.conversation("doctor").delete()
        store.workflow("visit").delete()


@pytest.mark.gate
def test_a_role_without_the_keys_of_a_queue_is_told_the_right(closed: Closed) -> None:
    token = closed.token_for("mailer", shlex.split(ROWS["the queue `mail`: to add jobs and to work"]))
    with raftstate.connect(closed.address, token=token) as store:
        for use in (store.queue("other").add, lambda: store.queue("other").work(print)):
            with pytest.raises(PermissionDeniedError, match=re.escape(r"\x07queue\x00\x07other\x00")):
                use()
        with pytest.raises(PermissionDeniedError, match=re.escape(r"\x07together\x00")):
            store.together(lambda t: t.queue("mail").add())


@pytest.mark.gate
async def test_a_role_for_one_collection_is_not_refused_at_each_put(
    closed: Closed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each refusal counts towards the alert about refused users."""
    pytest.importorskip("fastmcp")
    from raftstate.integrations._shared import expiry
    from raftstate.integrations.fastmcp import RaftKeyValue

    read_around, refusals = expiry.read_around, []

    async def counting(*arguments: Any) -> Any:
        try:
            return await read_around(*arguments)
        except PermissionDeniedError as error:
            refusals.append(error)
            raise

    monkeypatch.setattr(expiry, "read_around", counting)
    token = closed.token_for("tenant", [r"rw \x07key-value\x00\x07own\x00"])
    async with raftstate.connect_async(closed.address, token=token) as store:
        for number in range(3):
            await RaftKeyValue(store).put(f"key {number}", {"v": 1}, collection="own", ttl=60)
        assert len(refusals) == 1
        # The role may have got the right by now.
        monkeypatch.setattr("raftstate.integrations._shared.refusals._REFUSED_S", 0)
        await RaftKeyValue(store).put("later", {"v": 1}, collection="own", ttl=60)
        assert len(refusals) == 2


def test_a_role_without_the_right_to_web_sessions_is_told_which_it_lacks(closed: Closed) -> None:
    with (
        raftstate.connect(closed.address, token=closed.token_for("shop", ["rw shop/"])) as store,
        pytest.raises(PermissionDeniedError, match=r"lacks the right r to .*x07web session"),
        store.session() as session,
    ):
        session["cart"] = ["book"]


def test_whoever_may_read_a_prefix_may_mirror_it(closed: Closed) -> None:
    closed.root.put("conf/colour", b"red")
    token = closed.token_for("reader", ["r conf/"])
    with (
        raftstate.connect(closed.address, token=token) as store,
        store.mirror("conf/", max_lag_ms=60_000) as mirror,
    ):
        closed.root.put("conf/colour", b"blue")
        mirror.sync()
        assert mirror["colour"] == b"blue"


@pytest.mark.gate
def test_keep_and_lists_take_no_other_rights(closed: Closed, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    rights = [
        *shlex.split(ROWS["a worker of the workflow `ingest`, without events"]),
        *shlex.split(ROWS["all conversations, and `erase` to erase one"]),
    ]
    with raftstate.connect(closed.address, token=closed.token_for("keeper", rights)) as store:
        for _ in range(2):
            with store.workflow("ingest", keep=60).claim(ttl=120) as run:
                assert run.restore() is None
                run.checkpoint(1)
            assert store.conversation("kept", owner="ann", keep=60).append("hi").position == 1
            assert [each.name for each in store.recent_conversations("ann")] == ["kept"]
            clock.tick(60)
        with pytest.raises(PermissionDeniedError, match="keeper lacks the right"):
            store.upkeep()
    cleared = closed.root.upkeep()
    assert (cleared["workflows"], cleared["conversations"]) == (1, 1)


@pytest.mark.gate
def test_a_worker_without_rights_to_events_can_t_delete_a_workflow_that_has_some(closed: Closed) -> None:
    token = closed.token_for("worker", shlex.split(ROWS["a worker of the workflow `ingest`, without events"]))
    closed.root.workflow("ingest").events.append("begun")
    with raftstate.connect(closed.address, token=token) as store:
        store.workflow("ingest").checkpoint(1)
        with pytest.raises(PermissionDeniedError):
            store.workflow("ingest").delete()
    assert len(closed.root.workflow("ingest").list()) == 1
    closed.root.workflow("ingest").delete()


@pytest.mark.gate
async def test_get_many_needs_the_right_to_each_key(closed: Closed) -> None:
    token = closed.token_for("some_keys", ["rw mine/"])
    async with raftstate.connect_async(closed.address, token=token) as store:
        await store.put("mine/a", b"1")
        assert [pair and pair.value for pair in await store.get_many(["mine/a", "mine/b"])] == [b"1", None]
        with pytest.raises(raftstate.PermissionDeniedError):
            await store.get_many(["mine/a", "theirs/a"])


@pytest.mark.gate
def test_the_right_to_one_namespace_is_enough_for_its_items(closed: Closed) -> None:
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftStore

    token = closed.token_for("one_namespace", [r"rw \x07langgraph-item\x00\x07ann\x00"])
    with raftstate.connect(closed.address, token=token) as store:
        memory = RaftStore(store)
        for key in "abc":
            memory.put(("ann", "notes"), key, {})
        memory.delete(("ann", "notes"), "b")
        assert [item.key for item in memory.search(("ann",))] == ["c", "a"]
        assert memory.list_namespaces(prefix=("ann",)) == [("ann", "notes")]


@pytest.mark.gate
def test_shared_values_need_only_the_right_to_their_prefix(closed: Closed) -> None:
    for user in "gateway", "another_gateway":  # each has leases of its own
        with raftstate.connect(closed.address, token=closed.token_for(user, ["rw acme/"])) as store:
            total = store.counter("acme/usage").add()
            assert store.rate_limit("acme/rate", 5, per=6_000).take().remaining == 5 - total
            settings = store.mapping("acme/settings/", int)
            assert settings.update("slots", lambda slots: slots + 1, default=0) == total
            with settings.mirror() as live, store.semaphore("acme/slots", 2):
                assert dict(live) == dict(settings.items()) == {"slots": total}
            with pytest.raises(PermissionDeniedError):
                store.counter("other/usage").add()
