"""Tests `repair`, which makes a list of messages valid for model providers and changes nothing else."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftstate.models.conversation.tool_calls import LEFT_OUT, NO_RESULT, repair

HI = {"role": "user", "content": "hi"}
THERE = {"role": "assistant", "content": "there"}
BEGIN = {"role": "user", "content": LEFT_OUT}


def calls(*ids: str) -> dict[str, Any]:
    function = {"name": "f", "arguments": "{}"}
    return {
        "role": "assistant",
        "content": None,
        "tool_calls": [{"id": id, "type": "function", "function": function} for id in ids],
    }


def result(id: str, text: str = "42") -> dict[str, Any]:
    return {"role": "tool", "tool_call_id": id, "content": text}


def uses(*ids: str) -> dict[str, Any]:
    blocks = [{"type": "tool_use", "id": id, "name": "f", "input": {}} for id in ids]
    return {"role": "assistant", "content": [{"type": "text", "text": "let me see"}, *blocks]}


def block(id: str) -> dict[str, Any]:
    return {"type": "tool_result", "tool_use_id": id, "content": "42"}


def lost(id: str) -> dict[str, Any]:
    return {"type": "tool_result", "content": NO_RESULT, "is_error": True, "tool_use_id": id}


def user(*blocks: dict[str, Any]) -> dict[str, Any]:
    return {"role": "user", "content": list(blocks)}


TEXT = {"type": "text", "text": "hi"}


@pytest.mark.parametrize(
    "messages",
    [
        [],
        [1, "text", None, ["list"], {"no": "role"}, {"role": "assistant", "tool_calls": 7}],
        [{"role": "user"}, {"role": "assistant", "tool_calls": ["a", {"id": ["b"]}], "content": 7}],
        [HI, THERE, HI, HI, THERE],
        [{"role": "system", "content": "be kind"}, THERE, HI],
        [HI, calls("a", "b"), result("b"), result("a"), THERE],
        [HI, uses("a", "b"), user(block("b"), block("a")), THERE],
        [HI, uses("a"), user(block("a"), TEXT), THERE],
        [HI, {"role": "assistant", "content": None, "refusal": "no"}, HI],
        # Some models number the calls of each turn from 0 again.
        [HI, calls("0"), result("0", "1"), HI, calls("0"), result("0", "2")],
        # Other models give no ids at all.
        [HI, calls("", ""), result("", "1"), result("", "2"), THERE],
    ],
)
def test_valid_messages_stay_unchanged(messages: list[Any]) -> None:
    assert repair(messages) == messages


@pytest.mark.parametrize(
    ("messages", "repaired"),
    [
        ([HI, calls("a", "b"), result("b")], [HI, calls("a", "b"), result("b"), result("a", NO_RESULT)]),
        ([HI, calls("a"), HI, THERE], [HI, calls("a"), result("a", NO_RESULT), HI, THERE]),
        ([HI, calls("a"), HI, result("a"), THERE], [HI, calls("a"), result("a"), HI, THERE]),
        (
            [HI, calls("0"), HI, calls("0"), result("0")],
            [HI, calls("0"), result("0", NO_RESULT), HI, calls("0"), result("0")],
        ),
        ([result("a"), HI, result("b"), THERE], [HI, THERE]),
        ([HI, calls("a"), result("a"), result("a")], [HI, calls("a"), result("a")]),
        ([result("a"), THERE, calls("b"), result("b"), HI], [BEGIN, THERE, calls("b"), result("b"), HI]),
        ([user(block("a")), uses("b"), user(block("b"))], [BEGIN, uses("b"), user(block("b"))]),
        ([HI, uses("a")], [HI, uses("a"), user(lost("a"))]),
        ([HI, uses("a"), HI, HI, THERE], [HI, uses("a"), user(lost("a"), TEXT), HI, THERE]),
        ([HI, uses("a"), HI, user(block("a"))], [HI, uses("a"), user(block("a"), TEXT)]),
        ([HI, uses("a"), {"role": "user"}], [HI, uses("a"), user(lost("a"))]),
        ([HI, uses("a"), THERE], [HI, uses("a"), user(lost("a")), THERE]),
        ([user(block("a")), THERE, user(block("b"), TEXT)], [BEGIN, THERE, user(TEXT)]),
        ([HI, {"role": "assistant", "content": "", "tool_calls": []}, HI], [HI, HI]),
        ([HI, {"role": "assistant", "content": [{"type": "text", "text": ""}]}, HI], [HI, HI]),
    ],
)
def test_invalid_messages_are_repaired(messages: list[Any], repaired: list[Any]) -> None:
    assert repair(messages) == repaired


@pytest.mark.gate
@given(
    st.lists(
        st.sampled_from(
            [HI, THERE, calls("a"), calls("a", "b"), result("a"), result("b"), uses("c"), uses("c", "d")]
        )
        | st.builds(user, st.sampled_from([block("c"), block("d"), TEXT]))
    )
)
def test_after_a_repair_each_call_is_followed_by_its_result_and_each_result_has_a_call(
    messages: list[Any],
) -> None:
    repaired = repair(messages)
    assert repair(repaired) == repaired
    wanted: set[str] = set()
    for message in repaired:
        content = message["content"] if isinstance(message["content"], list) else []
        results = {each["tool_use_id"] for each in content if each["type"] == "tool_result"}
        results |= {message["tool_call_id"]} if message["role"] == "tool" else set()
        assert results <= wanted
        wanted -= results
        if message["role"] != "tool":
            assert not wanted
        wanted |= {each["id"] for each in message.get("tool_calls", [])}
        wanted |= {each["id"] for each in content if each["type"] == "tool_use"}
    assert not wanted
