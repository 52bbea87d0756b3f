"""Messages as providers send them, and what a conversation stores of them."""

from __future__ import annotations

from raftstate.models.base.streams import Streamed
from raftstate.models.base.tuples import pack
from raftstate.models.conversation.keys import NOTES

HI = {"role": "user", "content": "hi"}
CALL = {"id": "c1", "type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}


async def notes(store):
    return (await store.range(prefix=pack((NOTES,)))).kvs


def completion(*deltas, reason="stop"):
    choices = [{"delta": each, "finish_reason": None} for each in ({"role": "assistant"}, *deltas)]
    return [{"choices": [each]} for each in (*choices, {"delta": {}, "finish_reason": reason})]


def content_of(chunks):
    streamed = Streamed()
    return streamed.content("".join(map(streamed.add, chunks)))
