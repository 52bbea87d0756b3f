"""The search under memory: words of many languages, nearest embeddings, and the index of a process."""

from __future__ import annotations

import asyncio
import math
import random
import re
import subprocess
import sys
import threading
import unicodedata
from array import array
from copy import deepcopy

import pytest

from raftstate.errors import PermissionDeniedError, ResourceExhaustedError
from raftstate.models import AsyncMemory
from raftstate.models.base import search
from raftstate.models.memory import bm25 as words
from raftstate.models.memory import index as memory_index
from raftstate.models.memory.bm25 import WordIndex
from tests.models.memory import memories
from tests.models.memory.memories import Clock, embed, texts
from tests.models.memory_store import MemoryStore, StoppedError
from tests.system.docs.pages import ROOT

clock = memories.clock

FOUND_BY = {
    "She drinks green tea": ["DRINKING", "teas"],
    "Aime le Café crème": ["cafe", "CRÈME", "cre\u0300me"],
    "wohnt in der Hauptstraße": ["HAUPTSTRASSE", "wohnte"],
    "mieszka w Łodzi": ["lodzi"],
    "İstanbul'da çal\u0131ş\u0131yor": ["istanbul", "calisiyor"],
    "любит зелёный чай": ["ЗЕЛЕНЫЙ", "зелёного"],
    "πίνει καφές": ["ΚΑΦΕΣ"],
    "她喜欢喝绿茶": ["绿茶", "茶", "她喝什么"],
    "毎朝コーヒーを飲みます": ["コーヒー", "ｺｰﾋｰ"],
    "녹차를 좋아해요": ["녹차"],
    "ชอบดื่มกาแฟ": ["กาแฟ"],
    "उसे चाय पसंद है": ["चाय"],
    "تُحِبُّ القَهْوَة": ["القهوة"],
    "用iPhone15拍照": ["iphone15"],
}


def test_words_are_found_in_any_script_whatever_their_case_and_accents() -> None:
    index = WordIndex((text, text) for text in FOUND_BY)
    found = {query: [*index.scores(query, 9)] for queries in FOUND_BY.values() for query in queries}
    assert found == {query: [text] for text, queries in FOUND_BY.items() for query in queries}
    assert index.scores("चीय ?! iphone16", 9) == {}
    for text in FOUND_BY:
        index.remove(text, text)
    assert vars(index) == vars(WordIndex([]))


def test_skipping_the_lists_of_common_words_changes_no_result() -> None:
    draw, skipped = random.Random(1), 0

    def text(words: int) -> str:
        return " ".join(str(int(draw.paretovariate(0.6))) for _ in range(words))

    index = WordIndex((str(id), text(draw.randint(1, 9))) for id in range(300))
    for query in map(text, [4] * 200):
        some, all = index.scores(query, 3), index.scores(query, 300)
        assert sorted(some.values())[-3:] == sorted(all.values())[-3:]
        skipped += len(some) < len(all)
    assert skipped > 50


async def test_rare_words_count_most_then_the_exact_form_and_then_the_newest() -> None:
    memory = AsyncMemory(MemoryStore(), "ann")
    await memory.add_many(["likes jazz", "likes tea", "likes rain", "liked snow", "owns nothing"])
    assert texts(await memory.search("likes jazz")) == ["likes jazz", "likes rain", "likes tea", "liked snow"]


@pytest.mark.parametrize(
    "pair", ["hobby hobbies", "city cities", "study studied", "run running", "plans planned"]
)
def test_english_forms_find_each_other(pair: str) -> None:
    index = WordIndex((word, word) for word in [*pair.split(), "other"])
    assert [{*index.scores(word, 9)} for word in pair.split()] == [{*pair.split()}] * 2


def test_a_very_long_word_is_found_without_the_slow_stemmer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("snowballstemmer.stemmer")
    word = "ay" * 49_000
    assert {*WordIndex([("long", word), ("other", "12")]).scores(word, 9)} == {"long"}


async def test_question_words_count_less_than_the_topic() -> None:
    memory = AsyncMemory(MemoryStore(), "ann")
    await memory.add_many(["paints a lot", "what did"])
    assert texts(await memory.search("What did she paint?")) == ["paints a lot", "what did"]


async def test_a_hybrid_search_adds_words_to_the_cosine() -> None:
    store = MemoryStore()
    by_meaning = AsyncMemory(store, "ann", embed=embed)
    await by_meaning.add_many(["Bob has tea", "Eve has tea", "has a dog"])
    near = await by_meaning.search("Bob's drink")
    both = await AsyncMemory(store, "ann", embed=embed, hybrid=True).search("Bob's drink")
    assert texts(near) == ["Eve has tea", "Bob has tea", "has a dog"]
    assert texts(both) == ["Bob has tea", "Eve has tea", "has a dog"]
    assert [each.relevance for each in both] == pytest.approx([1, 0.65, 0.65 * near[2].relevance])


async def test_a_hybrid_search_finds_words_beyond_the_nearest_and_without_a_fitting_embedding() -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann", embed=embed, hybrid=True)
    await memory.add_many(["Bob tea dog", *(f"tea {number}" for number in range(110))])
    await AsyncMemory(store, "ann", embed=lambda _: [[1]]).add("Bob plays chess")
    assert texts(await memory.search("Bob's drink", 3)) == ["Bob plays chess", "Bob tea dog", "tea 109"]


async def test_a_match_lifts_the_two_memories_on_each_side_that_pass_the_filter() -> None:
    memory = AsyncMemory(MemoryStore(), "ann", neighbors=True)
    await memory.add_many(["hello", "your hobby?"], kind="turn")
    await memory.add("aside")
    await memory.add_many(["chess", "nice", "bye"], kind="turn")
    found = await memory.search("hobbies", kind="turn")
    assert texts(found) == ["your hobby?", "nice", "chess", "hello"]
    assert found[1].relevance == pytest.approx(0.3 * found[0].relevance)
    assert await memory.search("nothing") == []


@pytest.mark.parametrize("how", [{}, {"embed": embed}, {"embed": embed, "hybrid": True}])
async def test_a_search_filters_by_kind_and_metadata(how) -> None:
    memory = AsyncMemory(MemoryStore(), "ann", **how)
    await memory.add("tea one", kind="order", metadata={"cups": 1})
    await memory.add("tea three", kind="order", metadata={"cups": 3})
    await memory.add("tea")
    assert texts(await memory.search("tea", kind="order")) == ["tea three", "tea one"]
    assert texts(await memory.search("tea", 1, metadata={"cups": {"$lt": 2}})) == ["tea one"]


def test_numpy_leaves_out_nothing_that_a_plain_loop_finds_among_near_ties() -> None:
    pytest.importorskip("numpy")
    draw = random.Random(1)
    base = [draw.gauss(0, 1) for _ in range(96)]
    close = [search.packed([each + draw.gauss(0, 1e-4) for each in base]) for _ in range(300)]
    far = [search.packed([draw.gauss(0, 1) for _ in base]) for _ in range(300)]
    query, all = search.packed(base), far + close + close[:50]
    plain = [sum(a * b for a, b in zip(array("f", query), array("f", it), strict=True)) for it in all]
    found = search.nearest(query, all, 10)
    assert len(found) < len(all)
    assert sorted(found.values())[-10:] == sorted(plain)[-10:]


# ---- the index of a process


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> dict:
    monkeypatch.setattr(memory_index, "_indexes", kept := {})
    return kept


async def test_a_search_reads_only_what_has_changed() -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann")
    first, second, *_ = await memory.add_many(f"note {number}" for number in range(60))
    await memory.search("note")
    store.requests_left = 1
    assert await memory.search("0") == [first]
    store.requests_left = None
    await first.forget()
    await second.update("note 0")
    store.requests_left = 4  # the head, the commits, and two memories
    assert await memory.search("0") == [second]


async def test_a_store_that_was_restored_and_went_another_way_is_read_anew() -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann")
    await memory.add("likes tea")
    backup = deepcopy(store.rows)
    for added in (["jazz", "rain"], ["snow", "dogs"], ["cats"], ["milk", "oats", "figs"]):
        store.rows = deepcopy(backup)
        for word in added:
            await memory.add(f"likes {word}")
        assert texts(await memory.search("likes")) == [f"likes {word}" for word in [*added[::-1], "tea"]]


async def test_a_search_that_is_cut_off_at_any_request_leaves_a_sound_index(kept: dict) -> None:
    store = MemoryStore(page_max=2)
    memory = AsyncMemory(store, "ann", embed=embed)
    await memory.add_many(["tea", "dog", "cat"])
    for requests in range(7):
        for is_new in (True, False):
            added = await memory.add(f"coffee {requests} {is_new}")
            if is_new:
                kept.clear()
            store.requests_left = requests
            try:
                await memory.search("drink")
            except StoppedError:
                assert store.requests_left == 0
            store.requests_left = None
            found = await memory.search("drink", 99)
            assert (found[0], len(found)) == (added, await memory.count())


@pytest.mark.gate
async def test_each_search_sees_the_write_before_it_while_other_clients_write_and_search() -> None:
    class Client:
        def __getattr__(self, name):
            return getattr(store, name)

    store, draw = MemoryStore(), random.Random(1)
    store.turns = lambda: draw.randint(1, 9)

    async def work(name: str) -> None:
        memory = AsyncMemory(Client(), "ann")
        mine = await memory.add(f"{name} 0")
        for number in range(1, 15):
            await memory.add("shared")
            await mine.update(f"{name} {number}")
            assert texts(await memory.search(name)) == [f"{name} {number}"]

    await asyncio.gather(*map(work, "wxyz"))
    assert [each.times for each in await AsyncMemory(store, "ann").search("shared")] == [4 * 14]


async def test_a_process_keeps_the_indexes_of_the_last_owners_only(
    kept: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_index, "KEPT_BYTES_MAX", 35_000)
    store = MemoryStore()
    for owner, size in (("a", 10_000), ("b", 10_000), ("c", 10_000), ("a", 0), ("d", 10_000)):
        await AsyncMemory(store, owner).add("tea" + "." * size)
        await AsyncMemory(store, owner).search("tea")
    assert [key.owner for key in kept] == ["c", "a", "d"]
    await AsyncMemory(store, "e").add("tea" + "." * 50_000)
    await AsyncMemory(store, "e").search("tea")
    assert [key.owner for key in kept] == ["e"]


FORKS = """
import asyncio, os
from raftstate.models import AsyncMemory
from tests.models.memory_store import MemoryStore

store = MemoryStore()
memory = AsyncMemory(store, "ann")

async def begin():
    await memory.add_many(f"note {number}" for number in range(300))
    await memory.search("note")
    await memory.add("likes tea")
    tasks = [asyncio.create_task(each) for each in (memory.search("tea"), memory.add("never"))]
    for _ in range(2):  # now both hold their locks
        await asyncio.sleep(0)
    return tasks

async def child():
    await memory.add("likes green tea")
    print([each.text for each in await memory.search("tea")], flush=True)

tasks = asyncio.new_event_loop().run_until_complete(begin())
assert not any(task.done() for task in tasks)
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
asyncio.run(asyncio.wait_for(child(), 60))
os._exit(0)
"""


@pytest.mark.slow
def test_a_child_that_was_forked_during_a_search_and_a_write_goes_on() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", FORKS], cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True
    )
    assert ran.stdout == "['likes tea', 'likes green tea']\n"


@pytest.mark.parametrize(
    "error", [PermissionDeniedError("may only read"), ResourceExhaustedError("no space")]
)
async def test_a_search_works_on_a_store_that_refuses_writes(clock: Clock, error: Exception) -> None:
    async def refuse(*_):
        raise error

    store = MemoryStore()
    await AsyncMemory(store, "ann", keep=10).add("likes tea")
    clock.now_ms += 5_000
    store._commit = refuse
    assert texts(await AsyncMemory(store, "ann", embed=embed).search("tea")) == ["likes tea"]


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: [[math.nan]]], ids=["raises", "nan"])
async def test_a_stored_text_that_embed_cannot_take_does_not_end_all_searches(fail, caplog) -> None:
    store = MemoryStore()
    memory = AsyncMemory(store, "ann", embed=lambda them: fail() if "odd tea" in them else embed(them))
    await memory.add("has a dog")
    await AsyncMemory(store, "ann").add("odd tea")
    assert texts(await memory.search("tea")) == ["has a dog", "odd tea"]
    assert "have no embeddings" in caplog.text


async def test_a_search_drops_forgotten_texts_from_the_process(kept: dict) -> None:
    store = MemoryStore()
    by_words, by_meaning = AsyncMemory(store, "ann"), AsyncMemory(store, "ann", embed=embed)
    tea, dog = await by_meaning.add_many(["likes tea", "has a dog"])
    await by_words.search("tea")
    await tea.forget()
    await by_meaning.search("tea")
    assert [texts(index._records.values()) for index in kept.values()] == [["has a dog"]]
    await dog.forget()
    await by_words.search("tea")
    assert kept == {}


async def test_no_endless_row_of_accents_is_normalized(monkeypatch: pytest.MonkeyPatch) -> None:
    def normalize(form, text, original=unicodedata.normalize):
        assert not re.search("[\u20d0\u20e8\uff9e]{200}", text), "this takes quadratic time"
        return original(form, text)

    memory = AsyncMemory(MemoryStore(), "ann")
    with monkeypatch.context() as patched:
        patched.setattr(unicodedata, "normalize", normalize)
        added = await memory.add("tea " + "\u20d0\u20e8" * 200 + "\u20d0\uff9e" * 200)
        assert await memory.search("tea") == [added]


async def test_only_the_beginning_of_a_huge_query_counts() -> None:
    memory = AsyncMemory(MemoryStore(), "ann")
    await memory.add_many(["likes tea", "has a dog"])
    assert texts(await memory.search("tea" + " " * 8_000 + "dog")) == ["likes tea"]


async def test_the_event_loop_never_splits_much_text_into_words_without_a_break(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    letters, words_of = [0], words.words_of

    def counting(text):
        letters[-1] += len(text) if threading.current_thread() is threading.main_thread() else 0
        return words_of(text)

    async def note_breaks():
        while True:
            await asyncio.sleep(0)
            letters.append(0)

    monkeypatch.setattr(words, "words_of", counting)
    memory, noting = AsyncMemory(MemoryStore(), "ann", keep=1), asyncio.create_task(note_breaks())
    for step in ("reads all", "catches up"):
        await memory.add_many(f"{step} {number} {'x' * 90_000}" for number in range(5))
        assert len(await memory.search(step)) == 5
    clock.now_ms += 1_000
    assert await memory.search("all") == []
    noting.cancel()
    assert max(letters) < 200_000
