"""Sessions of the OpenAI Agents SDK. `make test-all PART=integrations` also runs the SDK's own tests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

from agents import Agent, RunConfig, Runner
from agents.memory import OpenAIResponsesCompactionSession
from agents.testing import ScriptedModel, assistant_message

from raftstate.integrations.openai_agents import RaftSession
from raftstate.models.base.tuples import pack


def messages(*texts: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text} for text in texts]


async def test_get_items_returns_the_last_items_in_their_order(
    sync_store: raftstate.Client,
) -> None:
    session = RaftSession("s", sync_store, session_settings={"limit": 3})
    many = messages(*map(str, range(120)))
    await session.add_items(many[:70])
    await session.add_items(many[70:])
    assert await session.get_items() == many[-3:]
    assert await session.get_items(1_000) == many
    assert await session.get_items(0) == []
    assert await RaftSession("t", sync_store).get_items() == []


async def test_items_that_workers_add_at_the_same_time_stay_together(
    sync_store: raftstate.Client,
) -> None:
    sessions = [RaftSession("s", sync_store) for _ in range(10)]
    await asyncio.gather(
        *(each.add_items(messages(f"{n} asks", f"{n} hears")) for n, each in enumerate(sessions))
    )
    texts = [item["content"] for item in await sessions[0].get_items()]
    assert sorted(texts) == sorted(f"{n} {what}" for n in range(10) for what in ("asks", "hears"))
    assert all(a.split()[0] == b.split()[0] for a, b in zip(texts[::2], texts[1::2], strict=True))


@pytest.mark.parametrize("items", [messages(*map(str, range(1_000))), messages("a" * 600_000, "b" * 600_000)])
async def test_items_are_added_atomically(items: list[Any], sync_store: raftstate.Client) -> None:
    before = sync_store.range(prefix="").revision
    await RaftSession("s", sync_store).add_items(items)
    assert sync_store.range(prefix="").revision == before + 1


async def test_items_too_large_for_one_step_are_stored_in_several(sync_store: raftstate.Client) -> None:
    session = RaftSession("s", sync_store)
    many = messages(*(letter * 900_000 for letter in "abcdefghij"))
    await session.add_items(many)
    assert await session.get_items() == many


async def test_rows_with_a_single_item_are_read_and_popped(sync_store: raftstate.Client) -> None:
    session = RaftSession("s", sync_store)
    sync_store.put(pack((*session._prefix, -1)), json.dumps(messages("a")[0]).encode())
    await session.add_items(messages("b", "c"))
    assert await session.get_items() == messages("a", "b", "c")
    assert [await session.pop_item() for _ in range(4)] == [*messages("c", "b", "a"), None]


async def test_a_session_with_more_rows_than_one_delete_takes_is_cleared(
    sync_store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.server.machine.commands.budget.RANGE_DELETE_KEYS_MAX", 10_000)
    session = RaftSession("s", sync_store)
    sync_store.put_many(
        ((pack((*session._prefix, -number)), b"{}") for number in range(1, 10_002)), timeout=60
    )
    await session.clear_session()
    assert await session.get_items() == []


async def test_a_session_is_compacted_atomically(sync_store: raftstate.Client) -> None:
    async def compact(**_: Any) -> Any:
        return SimpleNamespace(output=messages("all"), usage=None)

    openai: Any = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    session = RaftSession("s", sync_store)
    for text in "abc":
        await session.add_items(messages(text))
    before = sync_store.range(prefix="").revision
    compacted = OpenAIResponsesCompactionSession("s", session, client=openai)
    await compacted.run_compaction({"force": True})
    assert sync_store.range(prefix="").revision == before + 1
    await session.add_items(messages("d"))
    assert await session.get_items() == messages("all", "d")


def compacting(session: Any, meanwhile: Any = None) -> Any:
    """Wrap a session. The summary joins what the user has said."""

    async def compact(input: list[Any], **_: Any) -> Any:
        if meanwhile is not None:
            await meanwhile()
        summary = "+".join(item["content"] for item in input if item["role"] == "user")
        return SimpleNamespace(output=messages(summary), usage=None)

    openai: Any = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    return OpenAIResponsesCompactionSession(
        "s", session, client=openai, compaction_mode="input", should_trigger_compaction=lambda _: True
    )


class Subclass(RaftSession):
    pass


@pytest.mark.parametrize("kind", [RaftSession, Subclass])
@pytest.mark.parametrize("is_automatic", [True, False])
@pytest.mark.parametrize("call", ["add_items", "pop_item", "clear_session", "get_items"])
async def test_a_compaction_never_undoes_another_workers_change(
    sync_store: raftstate.Client, kind: Any, is_automatic: bool, call: str
) -> None:
    other, changed = RaftSession("s", sync_store), []

    async def meanwhile() -> None:
        await (other.add_items(messages("c")) if call == "add_items" else getattr(other, call)())
        changed.append(await other.get_items())

    await other.add_items(messages("a"))
    session = compacting(kind("s", sync_store), meanwhile)
    if is_automatic:
        agent = Agent("helper", model=ScriptedModel([[assistant_message("Yes.")]]))
        await Runner.run(agent, "b", session=session, run_config=RunConfig(tracing_disabled=True))
    else:
        await session.add_items(messages("b"))
        await session.run_compaction()
    assert await other.get_items() == (messages("a+b") if call == "get_items" else changed[0])


async def test_a_compaction_keeps_an_equal_item_that_came_while_it_decided(
    sync_store: raftstate.Client,
) -> None:
    """The SDK reads again after its decision, but compares only the last items."""
    other = RaftSession("s", sync_store)

    def add_another(_: Any) -> bool:
        with ThreadPoolExecutor() as threads:
            threads.submit(asyncio.run, other.add_items(messages("yes"))).result()
        return True

    await other.add_items(messages("yes"))
    session = compacting(RaftSession("s", sync_store))
    session.should_trigger_compaction = add_another
    await session.run_compaction()
    assert await other.get_items() == messages("yes", "yes")


class OwnStorage(RaftSession):
    async def add_items(self, items: list[Any]) -> None:
        await super().add_items(items)


@pytest.mark.parametrize(("kind", "warns"), [(RaftSession, False), (OwnStorage, True)])
async def test_a_compaction_in_several_steps_warns(
    kind: type[RaftSession], warns: bool, sync_store: raftstate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    session = kind("s", sync_store)
    await session.add_items(messages("a", "b"))
    await compacting(session).run_compaction({"force": True})
    assert ("a crash in between loses the items" in caplog.text) == warns


async def test_a_second_compaction_reads_what_others_have_added(sync_store: raftstate.Client) -> None:
    session = compacting(RaftSession("s", sync_store))
    for text in "ab":
        await RaftSession("s", sync_store).add_items(messages(text))
        await session.run_compaction()
    assert await session.get_items() == messages("a+b")


async def test_a_compaction_does_not_bypass_a_wrappers_filter(sync_store: raftstate.Client) -> None:
    session = RaftSession("s", sync_store)

    class Filter:
        def __getattr__(self, name: str) -> Any:
            return getattr(session, name)

        async def get_items(self, limit: int | None = None) -> list[Any]:
            return [item for item in await session.get_items(limit) if item["content"] != "secret"]

    await session.add_items(messages("a", "secret", "b"))
    await compacting(Filter()).run_compaction()
    assert await session.get_items() == messages("a+b")


@pytest.mark.parametrize(
    ("start", "output", "expired", "left"),
    [(0, "S", "", "abS"), (1, "S", "c", "abcS"), (2, "", "ab", "cd"), (1, "S", "abc", "S")],
)
async def test_a_compaction_of_the_last_items_keeps_earlier_ones_unless_they_have_expired(
    sync_store: raftstate.Client, start: int, output: str, expired: str, left: str
) -> None:
    session = RaftSession("s", sync_store)
    for texts in ("ab", "cd", "ef"):
        await session.add_items(messages(*texts))
    snapshot = await session._get_compaction_snapshot(4, prune_prefix=lambda item: item["content"] in expired)
    assert (snapshot.items, snapshot.complete) == (messages(*"cdef"), False)
    assert await snapshot.replace_suffix(start, messages(*output))
    await session.add_items(messages("z"))
    assert await session.get_items() == messages(*left, "z")


async def test_each_item_is_popped_by_only_one_worker(sync_store: raftstate.Client) -> None:
    sessions = [RaftSession("s", sync_store) for _ in range(6)]
    await sessions[0].add_items(messages(*"abcde"))
    popped = await asyncio.gather(*(each.pop_item() for each in sessions))
    assert sorted(item["content"] for item in popped if item) == list("abcde")
    await sessions[0].add_items(messages("f"))
    assert await sessions[1].get_items() == messages("f")


async def test_popping_an_item_does_not_rewrite_all_others(
    sync_store: raftstate.Client,
) -> None:
    session = RaftSession("s", sync_store)
    many = messages(*map(str, range(1_000)))
    await session.add_items(many)
    assert [await session.pop_item() for _ in range(20)] == many[:-21:-1]
    assert len(sync_store.range(prefix="").kvs[0].value) < 1_000
    assert await session.get_items() == many[:-20]


async def test_nothing_is_stored_if_json_cannot_represent_an_item(
    sync_store: raftstate.Client,
) -> None:
    session = RaftSession("s", sync_store)
    with pytest.raises(TypeError, match="not JSON serializable"):
        await session.add_items([*messages("a"), {"role": "user", "content": object()}])
    assert await session.get_items() == []


async def test_nothing_is_stored_if_an_item_is_too_large(sync_store: raftstate.Client) -> None:
    session = RaftSession("s", sync_store)
    with pytest.raises(InvalidArgumentError, match=r"one of 61 takes 8,000,0\d\d bytes; the limit is 8,0"):
        await session.add_items(messages(*map(str, range(60)), "x" * 8_000_000))
    assert await session.get_items() == []


@pytest.mark.parametrize("name", ["\0" * 240, "\0" * 256, "é" * 128, "x" * 1_000, " ", "a/b\n"])
async def test_any_text_can_be_the_name_of_a_session(name: str, sync_store: raftstate.Client) -> None:
    session = RaftSession(name, sync_store)
    await session.add_items(messages("a"))
    assert await session.get_items() == messages("a")
    assert await RaftSession(name + "x", sync_store).get_items() == []


def test_a_session_needs_a_name(store: raftstate.Client) -> None:
    with pytest.raises(InvalidArgumentError, match="session's session_id must be a str that is not empty"):
        RaftSession("", store)


async def test_a_session_waits_for_silent_nodes(
    sync_store: raftstate.Client, silence: Callable[[], None]
) -> None:
    session = RaftSession("s", sync_store)
    silence()
    await session.add_items(messages("a", "b"))
    assert await session.pop_item() == messages("b")[0]
    assert await session.get_items() == messages("a")
    await session.clear_session()
    assert await session.get_items() == []
