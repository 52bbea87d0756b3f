"""Chunks of the providers' streams. Each stream runs as dicts, and as the objects of its package."""

from __future__ import annotations

import pytest

from raftstate import InvalidArgumentError
from raftstate.models.base.streams import Streamed
from tests.models.conversation.messages import CALL, content_of

WITH_CALL = {"role": "assistant", "content": "Let me add", "tool_calls": [CALL]}


@pytest.fixture(params=["dicts", "objects"])
def made(request):
    """Return a function that makes chunks of a type of a package."""

    def make(module, name, chunks):
        if request.param == "dicts":
            return chunks
        from pydantic import TypeAdapter

        kind = getattr(pytest.importorskip(module), name)
        return [*map(TypeAdapter(kind).validate_python, chunks)]

    return make


def test_chat_completions_of_openai(made):
    deltas = [
        {"role": "assistant", "content": ""},
        {"content": "Let me"},
        {"content": " add"},
        {"tool_calls": [{"index": 0, "id": "c1", "function": {"name": "add", "arguments": '{"a"'}}]},
        {"tool_calls": [{"index": 0, "function": {"arguments": ": 1}"}}]},
    ]
    choices = [[{"index": 0, "delta": delta}] for delta in deltas]
    choices += [[{"index": 1, "delta": {"content": "another choice"}}], []]
    choices += [[{"index": 0, "delta": {}, "finish_reason": "stop"}]]
    fixed = {"id": "x", "created": 1, "model": "m", "object": "chat.completion.chunk"}
    chunks = made("openai.types.chat", "ChatCompletionChunk", [fixed | {"choices": each} for each in choices])
    assert content_of(chunks) == WITH_CALL
    assert content_of(chunks[:3] + chunks[-1:]) == {"role": "assistant", "content": "Let me add"}


def test_responses_of_openai(made):
    fixed = {"item_id": "i", "output_index": 0, "content_index": 0, "sequence_number": 1, "logprobs": []}
    events = [
        {"type": "response.output_text.delta", "delta": "Let me add"},
        {"type": "response.output_text.done", "text": "Let me add"},
        {"type": "response.function_call_arguments.delta", "delta": '{"a": 1}'},
        {
            "type": "response.output_item.done",
            "item": {"type": "function_call", "call_id": "c1", **CALL["function"]},
        },
    ]
    events = made("openai.types.responses", "ResponseStreamEvent", [fixed | each for each in events])
    assert content_of(events) == WITH_CALL


def test_messages_of_anthropic(made):
    def block(index, begun, *deltas):
        yield {"type": "content_block_start", "index": index, "content_block": begun}
        yield from ({"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas)
        yield {"type": "content_block_stop", "index": index}

    thinking = block(
        0,
        {"type": "thinking", "thinking": "", "signature": ""},
        {"type": "thinking_delta", "thinking": "hm"},
        {"type": "signature_delta", "signature": "s"},
    )
    text = [*block(1, {"type": "text", "text": ""}, {"type": "text_delta", "text": "Let me add"})]
    inputs = ({"type": "input_json_delta", "partial_json": part} for part in ("", '{"a"', ": 1}"))
    tool = block(2, {"type": "tool_use", "id": "c1", "name": "add", "input": {}}, *inputs)
    events = made(
        "anthropic.types", "RawMessageStreamEvent", [*thinking, *text, *tool, {"type": "message_stop"}]
    )
    assert content_of(events)["content"] == [
        {"type": "thinking", "thinking": "hm", "signature": "s"},
        {"type": "text", "text": "Let me add"},
        {"type": "tool_use", "id": "c1", "name": "add", "input": {"a": 1}},
    ]
    repeated = {"type": "text", "text": "Let me add", "snapshot": "Let me add"}
    assert content_of([*text, repeated]) == {"role": "assistant", "content": "Let me add"}
    with pytest.raises(InvalidArgumentError, match="within the input of a tool call"):
        content_of(events[:-3])


def test_chunks_of_langchain_and_langgraph(made):
    calls = [{"index": 0, "id": "c1", "name": "add", "args": '{"a": 1}'}]
    chunks = [
        {"content": "Let me"},
        {"content": [{"type": "text", "text": " add"}], "tool_call_chunks": calls},
    ]
    chunks = made(
        "langchain_core.messages", "AIMessageChunk", [{"type": "AIMessageChunk"} | each for each in chunks]
    )
    assert content_of(chunks) == WITH_CALL
    result = made(
        "langchain_core.messages", "ToolMessage", [{"type": "tool", "content": "2", "tool_call_id": "c1"}]
    )
    of_graph = [(each, {"langgraph_node": "n"}) for each in chunks + result]
    for stream in of_graph, [{"type": "messages", "ns": (), "data": each} for each in of_graph]:
        assert content_of(stream) == {"role": "assistant", "content": "Let me add"}


@pytest.mark.parametrize(
    ("chunk", "told"),
    [
        (b"bytes", "a part must be a str"),
        ({"node": {"messages": []}}, 'stream_mode="messages"'),
        ({"choices": [{"index": 0, "message": {"content": "all"}}]}, "ask with stream=True"),
        ({"type": "response.failed", "response": {"error": {"message": "busy"}}}, "has failed: busy"),
    ],
)
def test_other_things_are_refused_and_not_taken_for_an_empty_answer(chunk, told):
    with pytest.raises(InvalidArgumentError, match=told):
        Streamed().add(chunk)


def test_tool_calls_that_share_an_index_are_told_apart_by_their_ids():
    calls = [CALL, {**CALL, "id": "c2"}]
    chunks = [{"choices": [{"delta": {"tool_calls": [{"index": 0, **call}]}}]} for call in calls]
    assert content_of(chunks)["tool_calls"] == calls


def test_a_model_of_langchain_that_cannot_stream_keeps_its_tool_calls():
    call = {"id": "c1", "name": "add", "args": {"a": 1}}
    assert content_of([{"type": "ai", "content": "Let me add", "tool_calls": [call]}]) == WITH_CALL


def test_a_tool_call_without_arguments_has_an_empty_object():
    call = {"index": 1, "id": "c1", "name": "now", "args": ""}
    [stored] = content_of([{"type": "AIMessageChunk", "content": "", "tool_call_chunks": [call]}])[
        "tool_calls"
    ]
    assert stored["function"] == {"name": "now", "arguments": "{}"}


def test_a_program_may_write_only_the_chunks_that_have_text() -> None:
    """Some servers name the role in every chunk."""
    deltas = [{"role": "assistant", "content": text} for text in ("Hel", "lo")]
    chunks = [{"id": "1", "choices": [{"index": 0, "delta": each, "finish_reason": None}]} for each in deltas]
    assert content_of(chunks) == {"role": "assistant", "content": "Hello"}
