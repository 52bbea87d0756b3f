"""The store for transcripts of Claude's agent SDK. The SDK's own conformance suite runs here, too."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError

pytest.importorskip("claude_agent_sdk", reason="pip install '.[claude-agent-sdk]'")

from claude_agent_sdk.testing import run_session_store_conformance

from raftstate.integrations.claude_agent_sdk import RaftSessionStore

KEY = {"project_key": "p", "session_id": "s"}


def entries(*ids: str) -> list[dict[str, Any]]:
    return [{"type": "user", "uuid": id, "customTitle": id} for id in ids]


async def test_entries_that_are_sent_again_are_stored_once(async_store: raftstate.AsyncClient) -> None:
    store = RaftSessionStore(async_store)
    many = entries(*map(str, range(120)))  # more than fit one transaction
    await store.append(KEY, many[:70])
    await store.append(KEY, many)
    await store.append(KEY, many[:70])
    assert await store.load(KEY) == many
    [summary] = await store.list_session_summaries("p")
    assert summary["data"]["custom_title"] == "119"


async def test_an_append_ignores_a_short_timeout_of_the_client(
    url: str, async_store: raftstate.AsyncClient
) -> None:
    async with raftstate.connect_async(url, timeout=0.000_001) as impatient:
        await RaftSessionStore(impatient).append(KEY, entries("a"))
    assert await RaftSessionStore(async_store).load(KEY) == entries("a")


async def test_entries_appended_at_the_same_time_are_all_kept(
    async_store: raftstate.AsyncClient,
) -> None:
    stores = [RaftSessionStore(async_store) for _ in range(10)]
    await asyncio.gather(*(store.append(KEY, entries(f"{n}a", f"{n}b")) for n, store in enumerate(stores)))
    ids = [entry["uuid"] for entry in await stores[0].load(KEY) or []]
    assert sorted(ids) == sorted(f"{n}{letter}" for n in range(10) for letter in "ab")
    assert all(a[0] == b[0] for a, b in zip(ids[::2], ids[1::2], strict=True))


async def test_a_large_entry_is_stored_between_small_ones(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftSessionStore(async_store)
    many = entries("a", "b", "c")
    many[1]["image"] = "x" * 9_000_000
    for _ in range(2):
        await store.append(KEY, many)
    assert await store.load(KEY) == many
    await store.delete(KEY)
    assert (await async_store.range(prefix="")).count == 0


async def test_deleting_a_session_leaves_no_rows(async_store: raftstate.AsyncClient) -> None:
    store = RaftSessionStore(async_store)
    for key in (KEY, {**KEY, "subpath": "subagents/a"}):
        await store.append(key, entries("a", "b"))
    await store.delete(KEY)
    assert (await async_store.range(prefix="")).count == 0


async def test_deleting_a_session_also_deletes_parts_of_an_interrupted_append(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftSessionStore(async_store)
    await store._open(KEY).put_parts(store._store, b"x" * 1_500_000, None)
    await store.delete(KEY)
    assert (await async_store.range(prefix="")).count == 0


async def test_entries_without_an_id_are_all_stored(async_store: raftstate.AsyncClient) -> None:
    store = RaftSessionStore(async_store)
    many = [{"type": "tag"}, {"type": "tag", "uuid": None}, {"type": "tag", "uuid": ""}]
    for _ in range(2):
        await store.append(KEY, many)
    assert await store.load(KEY) == many * 2


async def test_a_new_session_ignores_the_summary_of_an_interrupted_delete(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftSessionStore(async_store)
    await store.append(KEY, entries("old"))
    await store._open(KEY).log.delete()
    assert await store.load(KEY) is None
    await store.append(KEY, [{"type": "user"}])
    [summary] = await store.list_session_summaries("p")
    assert "custom_title" not in summary["data"]


async def test_a_repeated_entry_does_not_change_the_title(
    async_store: raftstate.AsyncClient,
) -> None:
    store = RaftSessionStore(async_store)
    await store.append(KEY, entries("a", "b"))
    await store.append(KEY, [*entries("a"), {"type": "user", "uuid": "c"}])
    [summary] = await store.list_session_summaries("p")
    assert summary["data"]["custom_title"] == "b"


@pytest.mark.parametrize("at", range(5))
async def test_a_session_with_entries_is_listed_even_if_they_were_appended_during_a_delete(
    at: int, async_store: raftstate.AsyncClient
) -> None:
    class Interrupted:
        """A client that lets another machine append before one of its reads."""

        reads = 0

        def __getattr__(self, name: str) -> Any:
            return getattr(async_store, name)

        async def get(self, key: bytes, **options: Any) -> Any:
            self.reads += 1
            if self.reads == at + 1:
                await store.append(KEY, entries("b"))
            return await async_store.get(key, **options)

    store, interrupted = RaftSessionStore(async_store), Interrupted()
    await store.append(KEY, entries("a"))
    await RaftSessionStore(interrupted).delete(KEY)  # type: ignore[arg-type]
    assert await store.load(KEY) == (entries("b") if 0 < at < interrupted.reads else None)
    assert len(await store.list_sessions("p")) == (0 < at < interrupted.reads)


async def test_an_error_names_the_wrong_part_of_the_key(async_store: raftstate.AsyncClient) -> None:
    for field in KEY:
        with pytest.raises(InvalidArgumentError, match=f"the transcript's {field} must be a str"):
            await RaftSessionStore(async_store).load({**KEY, field: ""})


async def test_the_conformance_suite_of_the_sdk_passes(async_store: raftstate.AsyncClient) -> None:
    async def empty() -> RaftSessionStore:
        await async_store.delete("", prefix=True)
        return RaftSessionStore(async_store)

    await run_session_store_conformance(empty)


async def test_a_transcript_waits_for_silent_nodes(
    async_store: raftstate.AsyncClient, silence: Callable[[], None]
) -> None:
    store = RaftSessionStore(async_store)
    silence()
    await store.append(KEY, entries("a"))
    assert await store.load(KEY) == entries("a")
    await store.delete(KEY)
    assert await store.load(KEY) is None
