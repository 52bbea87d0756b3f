"""Agent frameworks and web frameworks. Their jobs run in the long-lived client, which has imported them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, TypedDict

import raftstate
from chaos.years.activities import Activity
from chaos.years.activities.things import owner_of
from chaos.years.small import KEEP_S, TIMEOUT_S
from chaos.years.world import World


class _Count(TypedDict):
    count: int


def _double(n: int) -> int:
    """Return twice a number."""
    return 2 * n


async def open_sync_client(world: World) -> None:
    """Open a long-lived client for threads."""
    client = world.shared["sync"] = await asyncio.to_thread(raftstate.connect, world.url, timeout=TIMEOUT_S)
    world.stack.push_async_callback(asyncio.to_thread, client.close)


async def _serve(world: World, name: str, function: Any) -> None:
    definition = world.shared[name] = raftstate.job(name=name, keep=KEEP_S, retries=0)(function)
    await world.stack.enter_async_context(world.client.worker(definition))


async def _run_job(world: World, name: str, n: int) -> None:
    job = await world.client.queue(world.shared[name]).add(n, owner=owner_of(world, n))
    with suppress(raftstate.NotFoundError):  # it has expired already
        async for _ in job.events():
            pass
        await job.result(timeout=TIMEOUT_S)


async def prepare_langgraph(world: World) -> None:
    """Compile a graph with a saver, a store and a cache, and serve a job that runs it."""
    from langgraph.graph import START, StateGraph
    from langgraph.types import CachePolicy

    from raftstate.integrations.langgraph import AsyncRaftSaver, RaftCache, RaftStore, run_graph

    items, cache = RaftStore(world.shared["sync"]), RaftCache(world.shared["sync"])
    builder = StateGraph(_Count).add_edge(START, "count")
    builder.add_node("count", lambda state: {"count": state["count"] + 1}, cache_policy=CachePolicy(ttl=1))
    graph = world.shared["graph"] = builder.compile(
        AsyncRaftSaver(world.client, keep=KEEP_S), store=items, cache=cache
    )
    world.endings += [lambda: asyncio.to_thread(items.sweep_ttl), lambda: asyncio.to_thread(cache.sweep_ttl)]

    async def run(job: raftstate.AsyncJobContext, n: int) -> None:
        await run_graph(
            job, graph, {"count": -n}, {"configurable": {"thread_id": f"job's thread {n}"}}, keep=KEEP_S
        )

    await _serve(world, "langgraph", run)


async def langgraph(world: World, n: int) -> None:
    """Run a thread that is deleted or expires, and one in a job. Store two items, of which one expires."""
    graph = world.shared["graph"]
    await graph.ainvoke(
        {"count": n}, {"configurable": {"thread_id": f"thread {n}", "owner": owner_of(world, n)}}
    )
    await graph.store.aput((f"user {n}",), "expiring", {"n": n}, ttl=1 / 60)
    await graph.store.aput((f"user {n}",), "deleted", {"n": n})
    await graph.store.adelete((f"user {n}",), "deleted")
    if n % 2:
        await graph.checkpointer.adelete_thread(f"thread {n}")
        await _run_job(world, "langgraph", n)


async def prepare_pydantic_ai(world: World) -> None:
    """Serve a job that runs an agent with a tool."""
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    from raftstate.integrations.pydantic_ai import run_agent

    agent = Agent(TestModel(custom_output_text="Done."), tools=[_double])

    async def run(job: raftstate.AsyncJobContext, n: int) -> None:
        await run_agent(job, agent, "Hello?", chat=job.store.conversation(f"pydantic's chat {n}"))

    await _serve(world, "pydantic", run)


async def pydantic_ai(world: World, n: int) -> None:
    """Run an agent in a job, read its events, and delete its chat."""
    await _run_job(world, "pydantic", n)
    await world.client.conversation(f"pydantic's chat {n}").delete()


async def prepare_openai_agents(world: World) -> None:
    """Serve a job that runs an agent with a tool."""
    import agents
    from agents.testing import ScriptedModel, assistant_message, function_call

    from raftstate.integrations.openai_agents import run_agent

    agents.set_tracing_disabled(True)
    tool = agents.function_tool(_double)

    async def run(job: raftstate.AsyncJobContext, n: int) -> None:
        turns = [[function_call(tool.name, {"n": n}, call_id=f"call {n}")], [assistant_message("Done.")]]
        agent = agents.Agent(name="desk", model=ScriptedModel(turns), tools=[tool])
        await run_agent(job, agent, "Hello?", chat=job.store.conversation(f"openai's chat {n}"))

    await _serve(world, "openai", run)


async def openai_agents(world: World, n: int) -> None:
    """Run an agent in a job, and delete its chat. Fill and clear a session."""
    from raftstate.integrations.openai_agents import RaftSession

    await _run_job(world, "openai", n)
    await world.client.conversation(f"openai's chat {n}").delete()
    session = RaftSession(f"session {n}", world.shared["sync"])
    await session.add_items([{"role": "user", "content": "Hello?"}])
    await session.clear_session()


async def prepare_claude_agent_sdk(world: World) -> None:
    """Make a store for transcripts."""
    from raftstate.integrations.claude_agent_sdk import RaftSessionStore

    world.shared["claude"] = RaftSessionStore(world.client)


async def claude_agent_sdk(world: World, n: int) -> None:
    """Write, load and delete a session with a subagent."""
    sessions, key = world.shared["claude"], {"project_key": f"project {n}", "session_id": f"session {n}"}
    await sessions.append(key, [{"type": "user", "uuid": f"entry {n}"}])
    await sessions.append(key | {"subpath": f"subagents/{n}"}, [{"type": "user", "uuid": f"other {n}"}])
    await sessions.load(key)
    await sessions.delete(key)


async def prepare_fastmcp(world: World) -> None:
    """Make the store in which FastMCP keeps its sessions."""
    from raftstate.integrations.fastmcp import RaftKeyValue

    entries = world.shared["fastmcp"] = RaftKeyValue(world.client)
    world.endings.append(entries.cull)


async def fastmcp(world: World, n: int) -> None:
    """Read and write a session as FastMCP does. It is deleted or expires."""
    entries, key = world.shared["fastmcp"], f"session:anon:{n}"
    await entries.get(key, collection="state")
    await entries.put(key, {"value": {"state": {"n": n}}}, collection="state", ttl=KEEP_S)
    if n % 2:
        await entries.delete(key, collection="state")


async def prepare_asgi(world: World) -> None:
    """Make an application that counts a visitor's requests."""
    from raftstate.integrations.asgi import SessionMiddleware

    async def count(scope: Any, receive: Any, send: Any) -> None:
        scope["session"]["requests"] = scope["session"].get("requests", 0) + 1
        await send({"type": "http.response.start", "status": 200})

    world.shared["asgi"] = SessionMiddleware(count, world.client, keep=KEEP_S)


async def asgi(world: World, n: int) -> None:
    """Make two requests as a new visitor."""
    responses: asyncio.Queue[Any] = asyncio.Queue()
    await world.shared["asgi"]({"type": "http", "headers": []}, responses.get, responses.put)
    cookie = dict(responses.get_nowait()["headers"])[b"set-cookie"].partition(b";")[0]
    await world.shared["asgi"](
        {"type": "http", "headers": [(b"cookie", cookie)]}, responses.get, responses.put
    )


async def prepare_django(world: World) -> None:
    """Set Django up with sessions, a cache and tasks in the store, and run a worker for the tasks."""
    import django
    from django.conf import settings

    ours = "raftstate.integrations"
    settings.configure(
        SECRET_KEY="years",
        RAFTSTATE={"URL": world.url, "TIMEOUT": TIMEOUT_S},
        SESSION_COOKIE_AGE=KEEP_S,
        CACHES={"default": {"BACKEND": f"{ours}.django_cache.RaftCache"}},
        TASKS={"default": {"BACKEND": f"{ours}.django_queue.RaftBackend", "OPTIONS": {"KEEP": KEEP_S}}},
    )
    django.setup()
    from raftstate.integrations.django_queue import task_backends

    backend = task_backends["default"]
    worker = await asyncio.to_thread(lambda: backend.queue("default").worker(backend.run).__enter__())
    world.stack.push_async_callback(asyncio.to_thread, worker.__exit__, None, None, None)


async def django(world: World, n: int) -> None:
    """Serve a request with a session, two cache entries and a task."""
    from chaos.years.activities.django_site import serve

    await asyncio.to_thread(serve, n)


ALL = (
    Activity(langgraph, prepare=(open_sync_client, prepare_langgraph), packages=("langgraph",)),
    Activity(pydantic_ai, times=0.5, prepare=(prepare_pydantic_ai,), packages=("pydantic_ai",)),
    Activity(
        openai_agents, times=0.5, prepare=(open_sync_client, prepare_openai_agents), packages=("agents",)
    ),
    Activity(claude_agent_sdk, prepare=(prepare_claude_agent_sdk,), packages=("claude_agent_sdk",)),
    Activity(fastmcp, prepare=(prepare_fastmcp,), packages=("key_value",)),
    Activity(asgi, prepare=(prepare_asgi,)),
    Activity(django, at_once=1, prepare=(prepare_django,), packages=("django",)),
)
