"""Finding the facts in what a language model answers."""

from __future__ import annotations

import json

import pytest

from raftstate import InvalidArgumentError
from raftstate.models.memory.bm25 import WordIndex
from raftstate.models.memory.extraction import EXAMPLE, facts_in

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
    [("قهوة", "يحب القهوة"), ("الكتاب", "وبالكتاب"), ("ירושלים", "גר בירושלים"), ("הכלב", "כלב")],
)
def test_words_are_found_with_attached_articles(query, text):
    index = WordIndex([("it", text), ("other", "לב شاي")])
    assert index.scores(query, 5).keys() == {"it"}
    index.remove("it", text)
    assert index.scores(query, 5) == {}
