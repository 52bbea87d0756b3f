"""Tests that an error of an integration's call is `definite` only if that call has written nothing."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

import raftstate
from raftstate.client.api.base import BaseClient

pytestmark = [pytest.mark.slow, pytest.mark.in_clear]


async def langgraph(store, threads):
    base = pytest.importorskip("langgraph.checkpoint.base")
    from raftstate.integrations.langgraph import RaftCache, RaftSaver, RaftStore

    saver, cache, items = RaftSaver(threads), RaftCache(threads), RaftStore(threads)
    for thread in "a", "a", "b", "b":
        config = {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}
        await saver.aput(config, base.empty_checkpoint(), {"run_id": thread}, {})
    await cache.aset({((name,), "key"): (1, None) for name in "ab"})
    await items.aput(("a",), "key", {})
    return {
        "delete_thread": lambda: saver.adelete_thread("a"),
        "delete_for_runs": lambda: saver.adelete_for_runs(["a", "b"]),
        "copy_thread": lambda: saver.acopy_thread("a", "copy"),
        "prune": lambda: saver.aprune(["a", "b"]),
        "set": lambda: cache.aset({((name,), "key"): (2, None) for name in "ab"}),
        "clear": lambda: cache.aclear([("a",), ("b",)]),
    }


async def claude(store, threads):
    pytest.importorskip("claude_agent_sdk")
    from raftstate.integrations.claude_agent_sdk import RaftSessionStore

    sessions, key = RaftSessionStore(store), {"project_key": "p", "session_id": "s"}
    for each in key, {**key, "subpath": "helper"}:
        await sessions.append(each, [{"type": "user"}])
    return {
        "append": lambda: sessions.append(key, [{"type": "user"}] * 60),
        "delete": lambda: sessions.delete(key),
    }


async def openai(store, threads):
    pytest.importorskip("agents")
    from raftstate.integrations.openai_agents import RaftSession

    session = RaftSession("s", threads)
    return {"add_items": lambda: session.add_items([{"content": "x" * (4 << 20)}] * 3)}


async def fastmcp(store, threads):
    pytest.importorskip("key_value")
    from raftstate.integrations.fastmcp import RaftKeyValue

    pairs = RaftKeyValue(store)
    await pairs.put_many(["a", "b"], [{}, {}])
    return {
        "put_many": lambda: pairs.put_many(["a", "b"], [{}, {}]),
        "delete_many": lambda: pairs.delete_many(["a", "b"]),
    }


@pytest.mark.parametrize("calls_of", [langgraph, claude, openai, fastmcp])
async def test_an_error_after_a_write_is_not_definite(tmp_path, monkeypatch, calls_of):
    execute, allowed = BaseClient._execute, float("inf")

    async def execute_or_refuse(*arguments, **named):
        nonlocal allowed
        allowed -= 1
        if allowed < 0:
            raise raftstate.NoLeaderError("no leader")
        return await execute(*arguments, **named)

    monkeypatch.setattr(BaseClient, "_execute", execute_or_refuse)
    url = f"sqlite:///{tmp_path / 'store.db'}"
    async with raftstate.connect_async(url, timeout=60) as store:
        with await asyncio.to_thread(raftstate.connect, url, timeout=60) as threads:
            wrong = set()
            for name in await calls_of(store, threads):
                for writes in count():
                    allowed = float("inf")
                    await store.delete("", prefix=True)
                    call = (await calls_of(store, threads))[name]
                    before = (await store.range(limit=1)).revision
                    allowed = writes
                    try:
                        await call()
                    except raftstate.NoLeaderError as error:
                        if error.definite and (await store.range(limit=1)).revision != before:
                            wrong.add(name)
                    else:
                        break
                assert writes > 1, f"{name} has only one write"
    assert not wrong
