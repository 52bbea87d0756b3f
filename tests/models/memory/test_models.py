"""Searches with models as they really are: with narrow cosines, two prefixes, refusals and replacements."""

import math

import pytest

from raftstate import InvalidArgumentError
from raftstate.models import AsyncMemory
from raftstate.models.memory.bm25 import words_of
from raftstate.models.memory.fillers import without_fillers
from tests.models.memory.memories import embed, texts
from tests.models.memory_store import MemoryStore

ADAPTIVE = {"hybrid": True, "fusion": "adaptive"}


async def search(query, cosines, **options):
    """Search among texts that have these cosines with the query."""

    def model(given):
        return [[cosines.get(text, 1), math.sqrt(1 - cosines.get(text, 1) ** 2)] for text in given]

    memory = AsyncMemory(MemoryStore(), "ann", embed=model, hybrid=True, **options)
    await memory.add_many(cosines)
    return texts(await memory.search(query))


@pytest.mark.parametrize(
    ("query", "kept"),
    [
        *(
            (each, "job")
            for each in ("What is her job?", "WHAT IS HER JOB", "What Is Her Job", "what's her job")
        ),
        ("Will she move? It will rain.", "move rain"),
        *((each, "will") for each in ("Who is Will?", "who is will", "Will", "WHO IS WILL?")),
        *((each, "will job") for each in ("Will's job", "will's job", "Will has a job", "Has Will a job?")),
        ("Who works in IT in the US?", "works it us"),
        ("IT", "it"),
        ("US 101", "us 101"),
        ("谁 在 IT 部", "谁 在 it 部"),
        ("quel the\u0301, an\u0303o", "quel the ano"),
        ("Who is Dr. He?", "dr he"),
        ("what did will buy in may 2024", "will buy may 2024"),
        ("Do I need vitamin A in May?", "need vitamin a may"),
        ("What is it?", ""),
    ],
)
def test_fillers_go_and_names_stay(query, kept):
    assert words_of(without_fillers(query)) == kept.split()


@pytest.mark.parametrize("fusion", ["fixed", "adaptive"])
async def test_a_name_decides_a_hybrid_search_and_a_filler_does_not(fusion):
    cosines = {
        "is allergic": 0,
        "works as a nurse": 0.53,
        "knows Will": 0.5,
        "has cats": 0.1,
        "likes tea": 0.1,
    }
    assert (await search("What is her job?", cosines, fusion=fusion))[0] == "works as a nurse"
    assert (await search("Who is Will?", cosines, fusion=fusion))[0] == "knows Will"


@pytest.mark.parametrize("others", [3, 150])
async def test_only_the_adaptive_fusion_lets_narrow_cosines_beat_a_common_word(others):
    cosines = {"has cats": 0.85} | {f"likes {number}": 0.75 for number in range(others)}
    assert (await search("Which pets does she like?", cosines))[0] != "has cats"
    assert (await search("Which pets does she like?", cosines, fusion="adaptive"))[0] == "has cats"


async def test_the_adaptive_fusion_follows_a_question_to_its_answer():
    cosines = {"Hello.": 0.1, "Hi.": 0.2, "Your hobby?": 0.9, "Chess.": 0.1, "Nice.": 0.1}
    assert (await search("hobby", cosines, fusion="adaptive", neighbors=True))[:2] == [
        "Your hobby?",
        "Chess.",
    ]


class LikeLangChain:
    def embed_documents(self, given):
        return embed(given)

    def embed_query(self, text):
        return embed([text.replace("thirst", "tea")])[0]

    async def aembed_query(self, text):
        return self.embed_query(text)

    def for_lists(self, given):
        return map(self.embed_query, given)


@pytest.mark.parametrize("method", ["embed_query", "aembed_query", "for_lists"])
async def test_only_questions_go_to_embed_query(method, caplog):
    memory = AsyncMemory(MemoryStore(), "ann", embed=embed, embed_query=getattr(LikeLangChain(), method))
    await memory.add_many(["likes tea", "thirst"])
    assert (texts(await memory.search("thirst")), caplog.text) == (["likes tea", "thirst"], "")


@pytest.mark.parametrize(
    "options",
    [{"embed_query": embed}, {"embed": embed, "embed_query": 1}, {"fusion": "adaptive"}, {"fusion": "rrf"}],
)
def test_options_that_would_do_nothing_are_refused(options):
    with pytest.raises(InvalidArgumentError, match=[*options][-1]):
        AsyncMemory(MemoryStore(), "ann", **options)


@pytest.mark.parametrize(("vector", "options"), [([1, 0], {}), ([1, 0], ADAPTIVE), ([0, 1, 0], ADAPTIVE)])
async def test_embeddings_of_another_model_are_named_once(vector, options, caplog):
    store = MemoryStore()
    await AsyncMemory(store, "ann", embed=embed).add("likes tea")
    for _ in range(3):
        await AsyncMemory(store, "ann", embed=lambda given: [vector] * len(given), **options).search("drink")
    assert ["reembed" in each for each in caplog.messages] == [True]


@pytest.mark.parametrize(("length", "advice"), [(3, "`embed_query`"), (2, "`reembed()`")])
async def test_reembed_is_advised_only_if_it_makes_the_lengths_fit(length, advice, caplog):
    def model(length):
        return lambda given: [[1] * length] * len(given)

    store = MemoryStore()
    await AsyncMemory(store, "ann", embed=model(3)).add("likes tea")
    for _ in range(3):
        await AsyncMemory(store, "ann", embed=model(length), embed_query=model(2)).search("drink")
    assert [advice in each for each in caplog.messages] == [True]


class Refusing:
    def __init__(self, refused):
        self.refused, self.calls, self.embedded = set(refused), 0, set()

    def __call__(self, given):
        self.calls += 1
        if self.refused.intersection(given):
            raise ValueError("not allowed")
        self.embedded.update(given)
        return embed(given)


FACTS = [f"fact {number}" for number in range(120)]


async def without_embeddings(model):
    store = MemoryStore()
    await AsyncMemory(store, "ann").add_many(FACTS)
    return AsyncMemory(store, "ann", embed=model)


@pytest.mark.parametrize("refused", [FACTS[-1:], FACTS[::9], FACTS[10:]], ids=["newest", "some", "most"])
async def test_refused_texts_block_no_others_and_are_tried_again(refused, caplog):
    memory = await without_embeddings(model := Refusing(refused))
    for _ in range(25):
        model.calls = 0
        await memory.search("query")
    assert (model.embedded, model.calls, len(caplog.messages)) == ({"query", *FACTS} - {*refused}, 2, 1)
    model.refused.clear()
    await memory.search("query")
    assert model.embedded & {*refused}


async def test_embeddings_catch_up_in_batches_after_a_long_outage():
    memory = await without_embeddings(model := Refusing(FACTS))
    for _ in range(25):
        await memory.search("query")
    model.refused.clear()
    for _ in range(3):
        await memory.search("query")
    assert model.embedded == {"query", *FACTS}


@pytest.mark.parametrize("fusion", ["fixed", "adaptive"])
async def test_words_find_a_refused_text_among_a_few_memories(fusion):
    cosines = {f"fact {number}": 0.7 + number / 100 for number in range(9)}

    def model(given):
        return [[each := (cosines | {"peanuts": 1})[text], math.sqrt(1 - each**2)] for text in given]

    store = MemoryStore()
    await AsyncMemory(store, "ann").add_many([*cosines, "hates peanuts"])
    found = await AsyncMemory(store, "ann", embed=model, hybrid=True, fusion=fusion).search("peanuts")
    assert "hates peanuts" in texts(found)[:2]


async def test_reembed_passes_a_refused_text_but_stops_in_an_outage():
    memory = await without_embeddings(model := Refusing(FACTS[::9]))
    with pytest.raises(ValueError, match="not allowed"):
        await memory.reembed()
    assert model.embedded == {*FACTS} - model.refused
    model.refused, model.calls = {*FACTS}, 0
    with pytest.raises(ValueError, match="not allowed"):
        await memory.reembed()
    assert model.calls == 16
