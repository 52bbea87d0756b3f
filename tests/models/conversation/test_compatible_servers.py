"""Streams that depart from their provider's specification, as public bug reports of other tools show them."""

from __future__ import annotations

import pytest

from raftstate import InvalidArgumentError
from raftstate.models.base.streams import Streamed
from raftstate.models.conversation.tool_calls import repair
from tests.models.conversation.messages import CALL, HI, completion, content_of

A, B = '{"a": 1}', '{"b": 2}'


def part(index, id, name, arguments):
    return {"tool_calls": [{"index": index, "id": id, "function": {"name": name, "arguments": arguments}}]}


ONE_CALL = {
    "all is repeated": [(0, "c1", "add", '{"a"'), (0, "c1", "add", ": 1}")],
    "only the name is repeated": [(None, "c1", "add", '{"a"'), (None, None, "add", ": 1}")],
    "the index only comes first": [(0, "c1", "add", ""), (None, None, None, A)],
    "the index counts the chunks": [(0, "c1", "add", ""), (1, None, None, '{"a"'), (2, "c1", "", ": 1}")],
    "each chunk has a new id": [(0, "c1", "add", '{"a"'), (0, "c2", "add", ": 1"), (0, "c3", None, "}")],
    "the name comes in parts": [(0, "c1", "a", ""), (0, None, "dd", ""), (0, None, None, A)],
    "empty arguments come first": [(0, "c1", "add", "{}"), (0, None, None, '{"a"'), (0, None, None, ": 1}")],
    "empty arguments come last": [(0, "c1", "add", A), (0, None, None, "{}")],
    "the end repeats it": [(0, "c1", "add", '{"a"'), (0, None, None, ": 1}"), (0, "c1", "add", A)],
    "each chunk has all so far": [(0, "c1", "add", "{"), (0, None, None, '{"a"'), (0, None, None, A)],
}


@pytest.mark.parametrize("parts", ONE_CALL.values(), ids=ONE_CALL)
def test_the_parts_of_a_call_stay_together(parts):
    assert content_of(completion(*(part(*each) for each in parts)))["tool_calls"] == [CALL]


TWO_CALLS = {
    "one index": [(0, "c1", "add", A), (0, "c2", "add", B)],
    "one id": [(0, "c1", "add", A), (1, "c1", "add", B)],
    "one index and one id": [(0, "c1", "add", A), (0, "c1", "add", B)],
    "one index and no id": [(0, "", "add", A), (0, "", "add", ""), (0, "", None, B)],
    "neither": [(None, None, "add", A), (None, None, "add", B)],
    "by turns": [(0, "c1", "add", ""), (0, "c2", "add", ""), (0, "c1", None, A), (0, "c2", None, B)],
}


@pytest.mark.parametrize("parts", TWO_CALLS.values(), ids=TWO_CALLS)
def test_two_calls_stay_apart(parts):
    calls = content_of(completion(*(part(*each) for each in parts)))["tool_calls"]
    assert [each["function"] for each in calls] == [{"name": "add", "arguments": each} for each in (A, B)]


def test_nested_arguments_are_not_taken_for_a_repetition():
    parts = [part(0, "c1", "add", '{"a":'), part(0, None, None, '{"a":1}'), part(0, None, None, "}")]
    assert content_of(completion(*parts))["tool_calls"][0]["function"]["arguments"] == '{"a":{"a":1}}'
    with pytest.raises(InvalidArgumentError, match="cut off"):
        content_of(completion(*parts[:2], reason="length"))


def test_each_chunk_may_have_a_reason():
    parts = [part(0, "c1", "add", '{"a"'), part(0, None, None, ": 1}")]
    chunks = [{"choices": [{"delta": each, "finish_reason": "tool_calls"}]} for each in parts]
    assert content_of(chunks)["tool_calls"] == [CALL]


def test_a_signature_may_repeat_the_thoughts():
    blocks = [
        {"type": "thinking", "thinking": text, "signature": signature}
        for text, signature in (("h", ""), ("h", ""), ("hh", "s"))
    ]
    deltas = [
        {"thinking_blocks": [each], "provider_specific_fields": {"thinking_blocks": [each]}}
        for each in blocks
    ]
    message = content_of(completion(*deltas))
    assert message["thinking_blocks"] == blocks[-1:]
    assert repair([HI, message]) == [HI]  # thoughts alone are no answer


def test_a_character_may_be_split_between_chunks():
    halves = ("a\ud83d", "\ude00", "\udcafb\ud83d")
    chunks = completion(*({"content": each, "reasoning": each} for each in halves))
    assert [*map(Streamed().add, chunks)] == ["", "a", "😀", "\ufffdb", ""]
    whole = "a😀\ufffdb"
    assert content_of(chunks) == {"role": "assistant", "content": whole, "reasoning": whole + "\ufffd"}


def test_a_call_that_the_provider_runs_goes_back_with_its_result_or_not_at_all():
    def said(*blocks):
        return {"role": "assistant", "content": [*blocks]}

    text = {"type": "text", "text": "so"}
    call = {"type": "server_tool_use", "id": "s1", "name": "web_search", "input": {}}
    result = {"type": "web_search_tool_result", "tool_use_id": "s1", "content": []}
    own = {"type": "tool_use", "id": "c1", "name": "add", "input": {}}
    added = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1", "content": "2"}]}
    for whole in (
        [HI, said(text, call)],  # the provider goes on from here
        [HI, said(call, own), added],
        [HI, said(call), said(result, text), HI],
    ):
        assert repair(whole) == whole
    assert repair([HI, said(text, call), HI]) == [HI, said(text), HI]
    assert repair([HI, said(call), HI]) == [HI, HI]
    assert repair([said(result, text), HI])[1:] == [said(text), HI]
