"""`context` repairs only the formats that it knows, and cuts the other common ones at valid places."""

from __future__ import annotations

from secrets import token_hex
from typing import Any

import pytest

import raftstate
from raftstate.models.conversation.context import SUMMARY_BEGINS
from raftstate.models.conversation.tool_calls import NO_RESULT, repair

FUNCTION = {"name": "f", "arguments": {}}
CALL = {"role": "assistant", "tool_calls": [{"id": "c", "function": FUNCTION}]}
RESULT = {"role": "tool", "tool_call_id": "c", "content": "42"}


def user(text: str) -> dict[str, Any]:
    return {"role": "user", "content": text}


def langchain(kind: str, content: str = "", **fields: Any) -> dict[str, Any]:
    return {"type": kind, "content": content, "additional_kwargs": {}, **fields}


ASKS = langchain("ai", tool_calls=[{"id": "c", "name": "f", "args": {}}])
HEARS = langchain("tool", "42", tool_call_id="c")
FORMATS = {
    "LangChain": (user, ASKS, HEARS),
    "LangChain, invalid call": (user, langchain("ai", invalid_tool_calls=[{"id": "c"}]), HEARS),
    "message_to_dict": (
        lambda text: {"type": "human", "data": {"content": text, "additional_kwargs": {}}},
        {"type": "ai", "data": ASKS},
        {"type": "tool", "data": HEARS},
    ),
    "Ollama": (
        user,
        {"role": "assistant", "tool_calls": [{"function": FUNCTION}]},
        {"role": "tool", "content": "42"},
    ),
    "Ollama, with ids": (user, CALL, {"role": "tool", "tool_name": "f", "content": "42"}),
    "functions": (
        user,
        {"role": "assistant", "function_call": FUNCTION},
        {"role": "function", "content": "42"},
    ),
    "Vercel": (
        user,
        {"role": "assistant", "content": [{"type": "tool-call", "toolCallId": "c"}]},
        {"role": "tool", "content": [{"type": "tool-result", "toolCallId": "c"}]},
    ),
    "Gemini": (
        lambda text: {"role": "user", "parts": [{"text": text}]},
        {"role": "model", "parts": [{"function_call": {"name": "f"}, "function_response": None}]},
        {"role": "user", "parts": [{"function_call": None, "function_response": {"name": "f"}}]},
    ),
    "Bedrock": (
        lambda text: {"role": "user", "content": [{"text": text}]},
        {"role": "assistant", "content": [{"toolUse": {"toolUseId": "c"}}]},
        {"role": "user", "content": [{"toolResult": {"toolUseId": "c"}}]},
    ),
    "Pydantic AI": (
        lambda text: {"kind": "request", "parts": [{"part_kind": "user-prompt", "content": text}]},
        {"kind": "response", "parts": [{"part_kind": "tool-call", "tool_call_id": "c"}]},
        {"kind": "request", "parts": [{"part_kind": "tool-return", "tool_call_id": "c"}]},
    ),
}


def chat_of(store: raftstate.Client, *messages: Any) -> Any:
    chat = store.conversation(token_hex(8))
    for message in messages:
        chat.append(message)
    return chat


@pytest.mark.parametrize("name", FORMATS)
def test_a_result_stays_for_as_long_as_its_call(store: raftstate.Client, name: str) -> None:
    says, call, result = FORMATS[name]
    chat = chat_of(store, says("a"), call, result, says("b"))
    assert chat.context(8_000) == [says("a"), call, result, says("b")]
    assert chat.context(2, count=lambda _: 1) == [says("b")]
    chat.summarize("so far", upto=2)
    assert chat.context(8_000) == [says(SUMMARY_BEGINS + "so far"), says("b")]


@pytest.mark.parametrize(
    "messages",
    [
        [CALL, {"from": "tool", "callId": "c"}],
        [CALL, {"role": "tool", "content": 0}],
        [{"from": "bot", "tool_calls": [{"id": "c"}]}],
        [{"role": "assistant", "actions": [{"id": "c"}]}, user("well?"), RESULT],
        [{"role": "assistant", "content": [{"type": "tool_use", "id": "c"}]}, RESULT],
        [CALL, {"role": "user", "content": [{"type": "tool_result", "id": "c"}]}],
        [{"role": "user", "content": [{"type": "text", "value": "hi"}]}],
        [{"type": "function_call", "call_id": "c", **FUNCTION}, {"type": "function_result", "call_id": "c"}],
    ],
)
def test_half_known_formats_pass_through_whole(store: raftstate.Client, messages: list[Any]) -> None:
    assert chat_of(store, user("a"), *messages).context(8_000) == [user("a"), *messages]


def test_langchains_calls_are_repaired_in_their_own_format() -> None:
    hi = langchain("human", "hi")
    lost = {"type": "tool", "status": "error", "tool_call_id": "c", "content": NO_RESULT}
    assert repair([HEARS, hi, ASKS, hi, HEARS, ASKS]) == [hi, ASKS, HEARS, hi, ASKS, lost]


def test_langchains_system_message_always_comes_first(store: raftstate.Client) -> None:
    system, hi = langchain("system", "Be kind."), langchain("human", "hi")
    assert chat_of(store, system, hi, ASKS, HEARS, hi).context(3, count=lambda _: 1) == [system, hi]
