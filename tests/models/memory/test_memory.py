"""Memory: what a program sees of it, for threads and in asyncio."""

from __future__ import annotations

import asyncio
import json
import math
import threading
from contextlib import suppress
from datetime import timedelta

import msgspec
import pytest

import raftstate
from raftstate.errors import ConflictError, FailedPreconditionError, InvalidArgumentError, OutOfRangeError
from raftstate.models import AsyncConversation, AsyncMemory
from raftstate.models.memory.rows import owners
from raftstate.models.objects.upkeep import upkeep
from tests.models.memory import memories
from tests.models.memory.memories import Clock, embed, texts
from tests.models.memory_store import MemoryStore, StoppedError

clock = memories.clock


def test_facts_and_decisions_are_found_by_another_program(store: raftstate.Client) -> None:
    memory = store.memory("ann", embed=embed)
    tea = memory.add("likes tea", kind="preference")
    tea.update("likes green tea")
    made = memory.add("10 % off", kind="decision", because="loyal since 2019")
    made.outcome("accepted", score=1.0)
    store.memory("bob").add("drinks milk")

    later = store.memory("ann", embed=embed)
    assert [version.text for version in later.get(tea.id).history()] == ["likes tea", "likes green tea"]
    assert later.search("what does she drink?") == [tea, made]
    assert store.memory("ann").search("what does she drink?") == []
    assert store.memory("ann").search("loyal") == store.memory("ann").search("accepted") == [made]
    assert later.text(max_tokens=500) == (
        "- 10 % off (because loyal since 2019; outcome: accepted, score 1)\n- likes green tea"
    )
    assert later.recent(kind="decision") == [made]
    assert (sorted(store.memories()), later.count()) == (["ann", "bob"], 2)


def test_the_same_fact_twice_is_one(store: raftstate.Client) -> None:
    memory = store.memory("ann")
    first, other = memory.add("Likes tea.", metadata={"a": 1}), memory.add("owes 5 €")
    again = memory.add(" likes  TEA", metadata={"b": 2})
    assert (first.new, again.new, again.id, again.times) == (True, False, first.id, 2)
    assert (again.text, again.metadata, memory.recent()) == ("Likes tea.", {"a": 1, "b": 2}, [first, other])
    assert memory.add("owes 5 $").new
    assert memory.add("likes tea", kind="guess").new
    assert memory.add("likes tea", because="she said so").new
    assert [each.times for each in memory.add_many(["x", "y", "X"])] == [1, 1, 2]
    with pytest.raises(ConflictError, match=f"memory {first.id} already says"):
        other.update("likes tea")
    first.update("likes coffee")
    assert (memory.add("likes tea").new, memory.add("likes coffee").new) == (True, False)


def test_metadata_that_a_merge_replaces_stay_in_the_history(store: raftstate.Client) -> None:
    for metadata in ({"project": "shop"}, {"a": 1}, {"a": 1}, None, {"project": "blog"}):
        added = store.memory("ann").add("uses tabs", metadata=metadata)
    assert [each.metadata for each in added.history()] == [
        {"project": "shop", "a": 1},
        {"project": "blog", "a": 1},
    ]
    assert len({*added.history()}) == 2


def test_without_merging_a_fact_is_kept_for_each_project(store: raftstate.Client) -> None:
    memory, of_shop, of_blog = store.memory("ann"), {"project": "shop"}, {"project": "blog", "a": 1}
    shop = memory.add("uses tabs", metadata=of_shop)
    blog = memory.add("uses tabs", metadata=of_blog, merge=False)
    assert (memory.search("tabs", metadata=of_shop), memory.search("tabs", metadata=of_blog)) == (
        [shop],
        [blog],
    )
    assert memory.add_many(["Uses tabs."], metadata={"a": 1, "project": "blog"}, merge=False) == [blog]
    assert memory.add("uses tabs", metadata=of_shop, merge=False) == shop
    blog.update("uses tabs", metadata={"project": "wiki"})
    assert memory.add("uses tabs", metadata=of_blog, merge=False).new
    blog.forget()
    assert (memory.add("uses tabs"), memory.count()) == (shop, 2)


async def test_a_separate_fact_with_a_stale_row_can_be_added_again() -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann")
    tabs = await memory.add("uses tabs", merge=False)
    changed = msgspec.structs.replace(tabs._record, text="uses spaces", is_separate=False)
    await store.put(memory._rows.key_of(tabs.id), msgspec.msgpack.encode(changed))
    assert (await memory.add("uses tabs", merge=False)).new


def test_a_forgotten_memory_cannot_be_changed(store: raftstate.Client) -> None:
    memory = store.memory("ann")
    tea = memory.add("likes tea")
    assert (tea.forget(), tea.forget(), memory.get(tea.id), list(store.memories())) == (True, False, None, [])
    for call in (lambda: tea.update("x"), lambda: tea.outcome("x"), tea.history):
        with pytest.raises(OutOfRangeError, match="has no memory"):
            call()


def test_the_functions_of_a_sync_program_run_on_its_thread_and_may_use_the_store(
    store: raftstate.Client,
) -> None:
    threads = set()

    def noting(result):
        threads.add(threading.current_thread())
        store.put("calls", b"")
        return result

    memory, chat = store.memory("ann", embed=lambda them: noting(embed(them))), store.conversation("c")
    chat.append("I like tea")
    [tea] = memory.learn_from(chat, lambda _: noting('["likes tea"]'))
    tea.update("likes coffee")
    assert memory.text(query="drink", count=lambda _: noting(1)) == "- likes coffee"
    assert (memory.reembed(), threads) == (1, {threading.current_thread()})


@pytest.mark.gate
async def test_in_asyncio_the_functions_may_be_coroutine_functions(url: str) -> None:
    async def slow_embed(them):
        await asyncio.sleep(0)
        return embed(them)

    async def model(_prompt):
        return ["has a dog"]

    async with raftstate.connect_async(url, timeout=60) as store:
        memory, chat = store.memory("ann", embed=slow_embed), store.conversation("c")
        await chat.append("my dog barks")
        await asyncio.gather(memory.learn_from(chat, model), *(memory.add("likes tea") for _ in range(30)))
        [tea, dog] = await memory.search("drink")
        assert (tea.times, dog.text, [each async for each in store.memories()]) == (30, "has a dog", ["ann"])


def test_together_commits_memories_with_the_rest_or_not_at_all(store: raftstate.Client) -> None:
    memory = store.memory("ann", embed=embed)
    memory.add_many(f"note {number}" for number in range(30))
    dog = memory.add("has a dog")

    def change(t, fails):
        inside, chat = t.memory("ann", embed=embed), t.conversation("c")
        chat.append("I like tea")
        [tea] = inside.learn_from(chat, lambda _: ["likes tea"])
        inside.forget(dog.id)
        assert inside.search("drink", 1) == t.memory("ann").search("tea dog") == [tea]
        assert store.memory("ann").search("tea dog") == [dog]
        if fails:
            raise KeyError
        return tea

    with pytest.raises(KeyError):
        store.together(lambda t: change(t, True))
    assert (memory.search("pet", 1), store.conversation("c").length()) == ([dog], 0)
    tea = store.together(lambda t: change(t, False))
    tea.update("likes green tea")
    assert texts(store.memory("ann").search("tea dog")) == ["likes green tea"]


def test_together_searches_the_memories_as_they_were_when_it_began(store: raftstate.Client) -> None:
    tea = store.memory("ann").add("likes tea")

    def read(t):
        tea.update("likes coffee")
        return texts(t.memory("ann").search("likes"))

    assert store.together(read) == ["likes tea"]


async def test_a_memory_is_forgotten_unless_it_is_used(clock: Clock) -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann", keep=timedelta(seconds=100))
    await memory.add_many(["searched", "listed", "only looked at", "added again"])
    await memory.add("for ever", keep=math.inf)
    clock.now_ms += 60_000
    await memory.search("searched")
    await memory.text(query="listed")
    await memory.search("looked", renew=False)
    await AsyncMemory(store, "ann").add("added again")
    revision = store.revision
    await memory.search("searched")
    assert store.revision == revision
    clock.now_ms += 60_000
    assert texts(await memory.recent()) == ["added again", "for ever", "listed", "searched"]
    assert await memory.search("looked") == []
    assert ((await upkeep(store, None))["memories"], await memory.count()) == (1, 4)
    clock.now_ms += 60_000
    await memory.add_many(["one", "two"])
    assert await memory.count() == 3


async def test_nothing_is_left_of_an_owner_whose_memories_have_expired_or_are_erased(clock: Clock) -> None:
    store, long = MemoryStore(), "a" * 300
    for owner in (long, "bob"):
        tea = await AsyncMemory(store, owner, embed=embed, keep=1).add("likes tea")
        await tea.update("likes coffee")
    assert [owner async for owner in owners(store, None)] == [long, "bob"]
    assert await AsyncMemory(store, "bob").erase() == 1
    clock.now_ms += 1_000
    assert ((await upkeep(store, None))["memories"], store.rows) == (1, {})


async def test_memories_without_a_fitting_embedding_are_still_found() -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann", embed=embed)
    await memory.add("has a dog")
    await AsyncMemory(store, "ann").add("likes tea")
    await AsyncMemory(store, "ann", embed=lambda them: [[1, 2]] * len(them)).add("plays chess")
    assert texts(await memory.search("drink")) == ["likes tea", "has a dog"]
    assert texts(await memory.search("drink at chess")) == ["likes tea", "plays chess", "has a dog"]
    assert await memory.reembed() == 3
    assert texts(await memory.search("drink")) == ["likes tea", "plays chess", "has a dog"]
    with pytest.raises(FailedPreconditionError, match="embed="):
        await AsyncMemory(store, "ann").reembed()


async def test_embed_gets_100_texts_at_a_time_and_the_beginning_of_a_long_one() -> None:
    calls = []
    memory = AsyncMemory(MemoryStore(), "ann", embed=lambda them: calls.append(them) or embed(them))
    await memory.add_many([*map(str, range(100)), "x" * 9_000])
    assert (len(calls[0]), calls[1:]) == (100, [["x" * 8_000]])


async def test_an_error_of_embed_reaches_the_program_also_from_a_generator() -> None:
    with pytest.raises(ValueError, match="invalid literal"):
        await AsyncMemory(MemoryStore(), "ann", embed=lambda them: ([int(it)] for it in them)).add("tea")


async def test_the_text_for_a_prompt_keeps_to_its_size() -> None:
    memory = AsyncMemory(MemoryStore(), "ann")
    await memory.add_many(["first", "two\nlines", "long " * 20, "last"])
    assert await memory.text(20, count=len) == "- last\n- two lines"
    assert await memory.text(0) == ""


async def test_large_memories_are_spread_over_commits_that_an_etcd_takes() -> None:
    store = MemoryStore(operations_max=120)
    memory = AsyncMemory(store, "ann", embed=embed, keep=60)
    await memory.add_many(f"{number} {'x' * 99_000}" for number in range(16))
    assert store.revision == 3
    await memory.add_many(map(str, range(50)))
    assert await memory.erase() == 66


async def test_a_fact_that_is_added_again_keeps_the_embedding_of_its_own_text() -> None:
    memory = AsyncMemory(MemoryStore(), "ann", embed=embed)
    await memory.add("likes tea")
    assert not (await memory.add("LIKES TEA .")).new
    assert (await memory.search("likes tea"))[0].relevance == pytest.approx(1)


async def test_a_memory_that_expires_during_an_update_is_updated_whole_or_not_at_all(clock: Clock) -> None:
    def tick() -> int:
        clock.now_ms += 1_000
        return 1

    counts = []
    for keep in range(1, 6):
        store = MemoryStore()
        memory = AsyncMemory(store, "ann", keep=keep)
        made = await memory.add("10 % off")
        store.turns = tick
        with suppress(OutOfRangeError):
            await made.outcome("accepted")
            counts.append(await memory.count())
    assert set(counts) == {1}


async def test_a_list_has_a_memory_that_is_written_to_while_it_is_read() -> None:
    for turns in range(12):
        memory = AsyncMemory(MemoryStore(), "ann")
        made, _ = await memory.add_many(["10 % off", "likes tea"])
        writing = asyncio.create_task(made.outcome("accepted"))
        for _ in range(turns):
            await asyncio.sleep(0)
        found = await memory.recent()
        await writing
        assert texts(found) == sorted(["10 % off", "likes tea"], reverse=found[0].result is None)


async def test_a_list_passes_many_expired_memories_in_few_requests(clock: Clock) -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann")
    tea = await memory.add("likes tea")
    await memory.add_many(map(str, range(100)), keep=1)
    clock.now_ms += 1_000
    store.requests_left = 101 + 10  # the memories, and the pages
    assert await memory.recent(1) == [tea]


async def test_reembed_reaches_memories_that_are_written_to_meanwhile() -> None:
    async def new_embed(them):
        await asyncio.gather(*(each.outcome("seen") for each in old if each.text not in them))
        return embed(them)

    store = MemoryStore()
    old = await AsyncMemory(store, "ann", embed=lambda them: [[1]] * len(them)).add_many(map(str, range(101)))
    assert await AsyncMemory(store, "ann", embed=new_embed).reembed() == 101


# ---- learning from a conversation


async def test_a_model_sees_each_message_once_and_may_replace_what_is_out_of_date() -> None:
    store, prompts = MemoryStore(), []
    memory, chat = AsyncMemory(store, "ann"), AsyncConversation(store, "c")
    home = await memory.add("lives in Oslo")

    def model(prompt):
        prompts.append(prompt)
        facts = [{"text": "lives in Bern", "replaces": 1}, {"text": "likes tea", "kind": "preference"}]
        return f"Here you are:\n```json\n{json.dumps(facts)}\n```"

    await chat.append({"role": "system", "content": "be kind"})
    await chat.append({"role": "user", "content": [{"type": "text", "text": "I moved to Bern"}]})
    moved, tea = await memory.learn_from(chat, model)
    assert (moved, moved.text, moved.new, tea.kind, tea.new) == (
        home,
        "lives in Bern",
        False,
        "preference",
        True,
    )
    assert "Known:\n1. lives in Oslo\n\nNew messages:\nuser: I moved to Bern\n\n" in prompts[0]
    assert (await memory.learn_from(chat, model), len(prompts)) == ([], 1)

    await chat.append("second")
    with pytest.raises(InvalidArgumentError, match="JSON list of facts, and it answered 'Sorry'"):
        await memory.learn_from(chat, lambda _: "Sorry")
    await memory.learn_from(chat, lambda prompt: prompts.append(prompt) or "[]")
    await chat.erase()
    for word in ("a", "new", "chat" * 7_000):
        await chat.append(word)
    await memory.learn_from(chat, lambda prompt: prompts.append(prompt) or "[]")
    shown = [prompt.split("New messages:\n")[1].split("\n\n")[0] for prompt in prompts[1:]]
    assert shown == ["second", "a\nnew", "chat" * 6_000]


@pytest.mark.gate
async def test_a_crash_at_any_moment_of_learning_and_a_second_worker_count_each_fact_once() -> None:
    for requests in range(1_000):
        store = MemoryStore()
        memory, chat = AsyncMemory(store, "ann"), AsyncConversation(store, "c")
        await chat.append("hello")
        store.requests_left = requests
        try:
            await memory.learn_from(chat, lambda _: ["one", "two"])
            break
        except StoppedError:
            store.requests_left = None
        await asyncio.gather(*(memory.learn_from(chat, lambda _: ["one", "two"]) for _ in range(2)))
        assert [(each.text, each.times) for each in await memory.recent()] == [("two", 1), ("one", 1)]
    assert requests > 5


@pytest.mark.parametrize("answer", ["[" * 100_000, None, [7]], ids=["brackets", "None", "number"])
async def test_junk_from_a_model_is_refused(answer) -> None:
    store = MemoryStore()
    await (chat := AsyncConversation(store, "c")).append("hello")
    with pytest.raises(InvalidArgumentError, match="JSON list of facts"):
        await AsyncMemory(store, "ann").learn_from(chat, lambda _: answer)


async def test_what_was_forgotten_is_not_learned_again() -> None:
    store = MemoryStore(operations_max=120)
    memory, chat = AsyncMemory(store, "ann"), AsyncConversation(store, "c")
    await chat.append("hello")
    learned = await memory.learn_from(chat, lambda _: list(map(str, range(40))))
    assert [await each.forget() for each in learned] == [True] * 40
    await upkeep(store, None)
    assert await memory.learn_from(chat, lambda _: ["again"]) == []


# ---- bad input


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda store: store.memory(""), "owner must be a str"),
        (lambda store: store.memory("ann", embed="model"), "embed must be a function"),
        (lambda store: store.memory("ann", hybrid=True), "needs `embed`"),
        (lambda store: store.memory("ann", embed=embed, neighbors=True), "needs `hybrid`"),
        (lambda store: store.memory("ann", keep=0), "keep must be"),
        (lambda store: store.memory("ann").add(" "), "text must be a str that is not empty"),
        (lambda store: store.memory("ann").add("\ud800"), "UTF-8"),
        (lambda store: store.memory("ann").add("x" * 100_001), "the limit is 100,000"),
        (lambda store: store.memory("ann").add("x", kind=None), "kind must be a str"),
        (lambda store: store.memory("ann").add("x", metadata={1: 2}), "keys are of type str"),
        (lambda store: store.memory("ann").add("x").outcome("good", score=math.nan), "finite number"),
        (lambda store: store.memory("ann").add_many("tea"), "a list of texts"),
        (lambda store: store.memory("ann").search("x", 0), "limit must be"),
        (lambda store: store.memory("ann").search("x", metadata={1: 2}), "keys are of type str"),
        (lambda store: store.memory("ann", embed=lambda _: [{7: 0.5}]).add("x"), "finite numbers"),
        (lambda store: store.memory("ann", embed=lambda _: [[10**400]]).add("x"), "finite numbers"),
        (lambda store: store.memory("ann").learn_from("chat", str), "takes a conversation"),
        (lambda store: store.memory("ann", embed=lambda _: [1.0]).add("x"), r"For 1 it returned \[1.0\]"),
        (lambda store: store.memory("ann", embed=lambda _: [[math.inf]]).add("x"), "finite numbers"),
        (lambda store: store.memory("ann", embed=lambda _: []).search("x"), "For 1 it returned"),
        (lambda store: store.memory("ann", embed=lambda _: asyncio.sleep(0)).add("x"), "connect_async"),
    ],
)
def test_bad_input_is_refused_with_the_reason(store: raftstate.Client, call, says: str) -> None:
    with pytest.raises(InvalidArgumentError, match=says):
        call(store)


@pytest.mark.parametrize("merge", [True, False])
@pytest.mark.parametrize(("operations_max", "commits"), [(1_024, 2), (126, 8)])
async def test_many_memories_share_reads_and_commits(operations_max: int, commits: int, merge: bool) -> None:
    store = MemoryStore(operations_max=operations_max)
    store._operations_max = operations_max
    memory = AsyncMemory(store, "ann")
    given = [f"fact {number}" for number in range(200)]
    store.requests_left = 3 * commits
    await memory.add_many(given, merge=merge)
    assert store.revision == 1 + commits
    store.requests_left = 5 * commits  # facts that exist take one more read, and one more operation
    assert [each.times for each in await memory.add_many(given, merge=merge)] == [2] * 200
