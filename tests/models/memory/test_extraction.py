"""Finding the facts in what a language model answers."""

from __future__ import annotations

import json

import pytest

from raftstate import InvalidArgumentError
from raftstate.models.memory.bm25 import WordIndex
from raftstate.models.memory.extraction import EXAMPLE, _candidates, facts_in
from tests.models.queue import queues

clock = queues.clock

FINAL, DRAFT = '[{"text": "likes tea"}]', '[{"text": "has a dog"}]'


@pytest.mark.parametrize(
    "answer",
    [
        f"<think>Like {DRAFT}, or [] if nothing.\n{DRAFT}\n</think>\n{FINAL}",
        f"Like {DRAFT}.</think>{FINAL}",
        f"<|channel|>analysis<|message|>[]<|end|><|channel|>final<|message|>{FINAL}",
        f"I must give [] or a list like {DRAFT}, see [1].\n```json\n{FINAL}\n```\nElse [] would do.",
        f"{json.dumps(EXAMPLE)}\n{FINAL}",
        f"Sure! {FINAL} Anything else?",
        f'{{"facts": {FINAL}}}',
        json.dumps([*EXAMPLE, "likes tea"]),
        f"<|channel>thought\n{DRAFT}\n<channel|>{FINAL}",
        f"<|begin_of_thought|>\n{DRAFT}\n<|end_of_thought|>\n{FINAL}",
        [{"type": "thinking", "thinking": DRAFT}, {"type": "text", "text": FINAL}],
    ],
)
def test_the_answer_is_taken_and_not_the_first_list(answer):
    assert [each.text for each in facts_in(answer)] == ["likes tea"]


@pytest.mark.parametrize(
    "answer",
    [
        f"<think>perhaps {FINAL}",
        f"<think>{FINAL}</think>",
        f"{DRAFT}\nor rather\n{FINAL}",
        'Not [] but:\n[{"text": "likes tea", "tags": []}, {"text": "li',
        "I can't give [] or anything else.",
        "- [ ] likes tea",
        json.dumps(EXAMPLE),
        json.dumps({"facts": EXAMPLE}),
        f"<|channel>thought\n{DRAFT}\n",
        f"At first I had\n[]\nbut it is {FINAL} after all.",
        '{"error": "busy", "details": []}',
    ],
)
def test_an_unclear_answer_is_refused(answer):
    with pytest.raises(InvalidArgumentError, match="shows it these messages again"):
        facts_in(answer)


@pytest.mark.parametrize("answer", ["[]", "Nothing to remember: []", "<think>hm</think>\n[]\nNothing new."])
def test_there_may_be_nothing_to_remember(answer):
    assert facts_in(answer) == []


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("قهوة", "يحب القهوة"),
        ("الكتاب", "وبالكتاب"),
        ("ירושלים", "גר בירושלים"),
        ("הכלב", "כלב"),
        ("דג", "הדג"),
        ("école", "l'école"),
    ],
)
def test_words_are_found_with_attached_articles(query, text):
    index = WordIndex([("it", text), ("other", "לב شاي")])
    assert index.scores(query, 5).keys() == {"it"}
    index.remove("it", text)
    assert index.scores(query, 5) == {}


async def test_the_prompt_has_a_tool_call_without_its_thoughts_and_signatures(store):
    call = {"id": "c1", "function": {"name": "order_tea"}, "extra_content": {"thought_signature": "unseen"}}
    chat, prompts = store.conversation("c"), []
    await chat.append({"role": "assistant", "content": None, "tool_calls": [call], "reasoning": "unseen"})
    await store.memory("ann").learn_from(chat, lambda prompt: prompts.append(prompt) or "[]")
    assert "order_tea" in prompts[0]
    assert "unseen" not in prompts[0]


@pytest.mark.parametrize("piece", ['{"', "[] ", '["a"] x\n', "{' ", '{"a": "b"}'])
def test_an_answer_is_searched_in_linear_time(piece: str) -> None:
    def characters_handled(count: int) -> int:
        handled = 0

        class Answer(str):
            def __getitem__(self, part):
                nonlocal handled
                found = super().__getitem__(part)
                handled += len(found)
                return found

        for _ in _candidates(Answer(piece * count)):
            pass
        return handled

    assert 0 < characters_handled(2_000) < 2.5 * characters_handled(1_000)


def test_a_list_is_found_wherever_a_window_cuts_it() -> None:
    for length in range(180, 260):
        text = "a" * length + "\U0001f375"
        facts = [{"text": text, "kind": None, "replaces": 123, "sure": False, "weight": -1.5e-30}]
        assert [each.text for each in facts_in(f"Here:\n{json.dumps(facts)}\nBye")] == [text]
