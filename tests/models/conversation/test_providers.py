"""What providers send: recorded streams, streams that break, and random chats in each provider's form."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raftstate import InvalidArgumentError, OutOfRangeError
from raftstate.models.base.streams import Streamed
from raftstate.models.conversation.items import ITEMS, as_input
from raftstate.models.conversation.tokens import estimate_tokens
from raftstate.models.conversation.tool_calls import NO_RESULT, repair
from tests.models.conversation.messages import CALL, HI, completion, content_of
from tests.models.queue import queues

clock = queues.clock

RECORDED = Path(__file__).parents[4] / "shared" / "provider-streams"
DATA = b64encode(bytes(30_000)).decode()
IMAGE, PDF = f"data:image/png;base64,{DATA}", f"data:application/pdf;base64,{DATA}"


def recorded(begins=""):
    """Yield the name and the chunks of each recorded stream that succeeds, and whose type begins so."""
    files = sorted(RECORDED.glob("*.jsonl"))
    if not files:
        pytest.skip(f"no recorded streams in {RECORDED}")
    for file in files:
        chunks = [json.loads(line) for line in file.read_text().splitlines() if line.strip()[:1] == "{"]
        if chunks[0].get("type", "completion").startswith(begins) and "error" not in file.stem:
            yield file.stem, chunks


def without_none(value):
    if isinstance(value, dict):
        return {field: without_none(each) for field, each in value.items() if each not in (None, [])}
    return [*map(without_none, value)] if isinstance(value, list) else value


@pytest.mark.gate
def test_a_recorded_stream_that_ends_early_is_refused():
    # Every chunk of these has text, so half of one looks like a stream whose empty chunks a program has
    # passed over.
    only_text = ("openai--openai-completion-text", "perplexity--")
    for name, chunks in recorded():
        half = chunks[: max(1, len(chunks) // 2)]
        if name.startswith(only_text):
            assert content_of(half)["content"], name
        else:
            with pytest.raises(InvalidArgumentError, match="cut off"):
                content_of(half)
        assert content_of(chunks)["role"] == "assistant", name


@pytest.mark.slow
def test_recorded_responses_keep_all_their_items():
    for name, chunks in recorded("response."):
        items = [each["item"] for each in chunks if each["type"] == "response.output_item.done"]
        message = content_of(chunks)
        if any(each["type"] not in ("message", "function_call", "reasoning") for each in items):
            assert message[ITEMS] == items, name
        # Without its partner, an output or a local shell's call can't go back.
        if not any(each["type"] in ("program_output", "local_shell_call") for each in items):
            request = json.dumps(as_input([HI, message]))
            wanted = (each.get(field) for each in items for field in ("encrypted_content", "result"))
            assert all(each in request for each in wanted if each), name


@pytest.mark.slow
def test_recorded_messages_are_what_anthropics_sdk_makes_of_them():
    pytest.importorskip("anthropic")
    from anthropic.lib.streaming._beta_messages import accumulate_event

    for name, chunks in recorded("message_start"):
        ours, theirs, buffers = content_of(chunks)["content"], None, {}
        for chunk in chunks:
            if chunk["type"] != "ping":
                theirs = accumulate_event(
                    event=chunk, current_snapshot=theirs, request_headers={}, json_bufs=buffers
                )
        blocks = [each.model_dump(mode="json", exclude_unset=True, warnings=False) for each in theirs.content]
        if isinstance(ours, str):
            assert ours == "".join(each["text"] for each in blocks), name
        else:
            assert without_none(ours) == without_none(blocks), name


@pytest.mark.slow
def test_recorded_completions_are_what_openais_sdk_makes_of_them():
    pytest.importorskip("openai")
    from openai.lib.streaming._deltas import accumulate_delta

    def said(message):
        calls = [(each["id"], each["function"]) for each in message.get("tool_calls") or ()]
        return calls, [message.get(field) or "" for field in ("content", "reasoning_content", "reasoning")]

    for name, chunks in recorded("completion"):
        ours, theirs = content_of(chunks), {}
        for choice in (choice for chunk in chunks for choice in chunk["choices"]):
            accumulate_delta(theirs, choice.get("delta") or {"content": choice.get("text")})
        assert said(ours) == said(theirs), name


def test_unknown_fields_of_deltas_are_merged():
    signed = CALL | {"extra_content": {"google": {"thought_signature": "s"}}}
    detail = {"type": "reasoning.text", "index": 0, "format": "f"}
    chunks = completion(
        {"reasoning_content": "h", "reasoning_details": [detail | {"text": "h"}], "channel": "analysis"},
        {"reasoning_content": "m", "reasoning_details": [detail | {"text": "m", "signature": "s"}]},
        {"audio": {"id": "a", "data": "YQ=="}},
        {"audio": {"id": "a", "data": "Yg=="}, "tool_calls": [signed | {"index": 0}], "refusal": None},
    )
    message = content_of([*chunks, chunks[0], {"type": "news"}, {"usage": {"total_tokens": 1}}])
    assert message == {
        "role": "assistant",
        "content": None,
        "tool_calls": [signed],
        "reasoning_content": "hm",
        "reasoning_details": [detail | {"text": "hm", "signature": "s"}],
        "audio": {"id": "a", "data": "YWI="},
    }
    assert repair([HI, message])[1] == message | {"audio": {"id": "a"}}


def test_content_may_be_a_list():
    def thought(text):
        return {"type": "thinking", "thinking": [{"type": "text", "text": text}]}

    chunks = completion({"content": [thought("h")]}, {"content": [thought("m")]}, {"content": "yes"})
    assert content_of(chunks)["content"] == [thought("hm"), {"type": "text", "text": "yes"}]
    assert content_of(completion({"content": [{"type": "text", "text": "yes"}]}))["content"] == "yes"


def test_langchain_keeps_reasoning_and_signatures():
    blocks = [
        {"type": "thinking", "thinking": "h", "index": 0},
        {"type": "thinking", "thinking": "m", "index": 0},
        {"type": "thinking", "signature": "s", "index": 0},
        {"type": "tool_use", "id": "c1", "name": "add", "input": {}, "index": 1},
    ]
    chunks = [{"type": "AIMessageChunk", "content": [each]} for each in blocks]
    chunks[-1]["tool_call_chunks"] = [{"index": 1, "id": "c1", "name": "add", "args": '{"a": 1}'}]
    chunks[-1]["additional_kwargs"] = {"reasoning_content": "hm"}
    assert content_of(chunks) == {
        "role": "assistant",
        "content": [{"type": "thinking", "thinking": "hm", "signature": "s"}],
        "tool_calls": [CALL],
        "reasoning_content": "hm",
    }


HALF = {"index": 0, "id": "c1", "function": {"name": "add", "arguments": '{"a'}}
ITEM = {"type": "function_call", "call_id": "c1", "name": "add", "arguments": "{}"}


@pytest.mark.parametrize(
    "chunks",
    [
        completion({"content": "a"})[:-1],
        completion({"tool_calls": [HALF]}, reason="length"),
        [{"type": "AIMessageChunk", "tool_call_chunks": [{"index": 0, "name": "add", "args": '{"a'}]}],
        [{"type": "response.created"}, {"type": "response.output_text.delta", "delta": "a"}],
        [{"type": "response.output_item.added", "item": ITEM}, {"type": "response.incomplete"}],
        [{"type": "message_start"}, {"type": "content_block_delta", "index": 0, "delta": {"text": "a"}}],
    ],
)
def test_a_stream_that_ends_early_makes_no_message(chunks):
    with pytest.raises(InvalidArgumentError, match="cut off"):
        content_of(chunks)


@pytest.mark.parametrize("chunk", [{"type": "error", "error": {"message": "busy"}}, {"error": "busy"}])
def test_a_failure_counts_even_if_the_program_goes_on(chunk):
    streamed = Streamed()
    for call in (lambda: streamed.add(chunk), lambda: streamed.content("")):
        with pytest.raises(InvalidArgumentError, match="has failed: busy"):
            call()


async def test_a_response_goes_back_as_items(store):
    reasoning = {"type": "reasoning", "id": "rs", "summary": [], "encrypted_content": "secret"}
    events = [{"type": "response.output_item.done", "item": each} for each in (reasoning, ITEM)]
    chat = store.conversation("c")
    await chat.append(HI)
    await chat.append(content_of([{"type": "keepalive"}, *events]))
    output = {"type": "function_call_output", "call_id": "c1", "output": NO_RESULT}
    assert await chat.context(1_000) == [HI, reasoning, ITEM, output]
    await chat.append({"role": "tool", "tool_call_id": "c1", "content": "2"})
    assert [each["role"] for each in await chat.context(1_000)] == ["user", "assistant", "tool"]
    assert await chat.context(1_000, as_items=True) == [HI, reasoning, ITEM, output | {"output": "2"}]


def test_empty_blocks_and_half_calls_never_go_back():
    text, call = {"type": "text", "text": "hi"}, {"id": "c1", "function": HALF["function"]}
    messages = [
        {"role": "user", "content": [{"type": "text", "text": ""}, text]},
        {"role": "assistant", "content": [{"type": "thinking", "thinking": "hm"}]},
        {"role": "user", "content": " "},
        {"role": "assistant", "content": "a", "tool_calls": []},
        {"role": "assistant", "tool_calls": [call]},
    ]
    assert repair(messages)[:-1] == [
        {"role": "user", "content": [text]},
        {"role": "assistant", "content": "a"},
        {"role": "assistant", "tool_calls": [{"id": "c1", "function": {"name": "add", "arguments": "{}"}}]},
    ]


ATTACHMENTS = {
    "completions": [
        {"type": "image_url", "image_url": {"url": IMAGE}},
        {"type": "file", "file": {"filename": "a.pdf", "file_data": PDF}},
        {"type": "input_audio", "input_audio": {"format": "wav", "data": DATA}},
    ],
    "responses": [
        {"type": "input_image", "image_url": IMAGE, "detail": "auto"},
        {"type": "input_file", "filename": "a.pdf", "file_data": PDF},
    ],
    "anthropic": [
        {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": DATA}},
        {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": DATA}},
    ],
    "others": [
        {"type": "audio", "base64": DATA, "mime_type": "audio/wav"},
        {"type": "media", "data": DATA, "mime_type": "video/mp4"},
        {"inline_data": {"mime_type": "image/png", "data": DATA}},
        {"image": {"format": "png", "source": {"bytes": bytes(30_000)}}},
        {"images": [DATA]},
    ],
}


def test_attachments_count_by_an_estimate_and_texts_by_their_length():
    for block in (each for blocks in ATTACHMENTS.values() for each in blocks):
        assert 1_600 <= estimate_tokens({"role": "user", "content": [block]}) < 3_100, block.keys()
    pages = b64encode(b"/Type /Pages /Type /Page /Type/Page").decode()
    assert estimate_tokens({"type": "input_file", "file_data": pages}) == 6_001
    assert estimate_tokens({"type": "document", "source": {"type": "text", "data": DATA}}) > 10_000


def turn(form, random, id):
    """Return a question and its answer. A worker may have died after any of the messages."""
    kind = "input_text" if form == "responses" else "text"
    parts = [{"type": kind, "text": text} for text in ("why?", "")[: random.randint(1, 2)]]
    asked = {"role": "user", "content": parts + random.sample(ATTACHMENTS[form], random.randint(0, 1))}
    result = "x" * random.choice([1, 4_000])
    between = {
        "completions": [
            {"role": "assistant", "content": None, "tool_calls": [CALL | {"id": id}]},
            {"role": "tool", "tool_call_id": id, "content": result},
        ],
        "responses": [
            {"type": "reasoning", "id": f"rs_{id}", "summary": []},
            ITEM | {"call_id": id, "id": f"fc_{id}"},
            {"type": "function_call_output", "call_id": id, "output": result},
        ],
        "anthropic": [
            {"role": "assistant", "content": [{"type": "tool_use", "id": id, "name": "add", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": result}]},
        ],
    }[form]
    messages = [asked, *between, {"role": "assistant", "content": "because"}]
    return messages[: random.choice([9, random.randint(1, 4)])]


def consume(value):
    """Pydantic checks an `Iterable` only while it is read."""
    for each in value.values() if isinstance(value, dict) else value:
        if isinstance(each, dict | list | Iterator):
            consume(each)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("form", "module", "name"),
    [
        ("completions", "openai.types.chat", "ChatCompletionMessageParam"),
        ("responses", "openai.types.responses", "ResponseInputItemParam"),
        ("anthropic", "anthropic.types", "MessageParam"),
    ],
)
async def test_the_context_of_a_random_chat_fits_the_types_of_its_sdk(store, caplog, form, module, name):
    from pydantic import TypeAdapter

    kind = TypeAdapter(list[getattr(pytest.importorskip(module), name)])
    for seed in range(12):
        random, chat = Random(seed), store.conversation(str(seed))
        for message in (each for number in range(3) for each in turn(form, random, f"call{number}")):
            await chat.append(message)
        for budget in (0, 30, 100, *random.sample(range(1_000, 9_000), 4), 100_000):
            caplog.clear()
            context = await chat.context(budget)
            consume(kind.validate_python(context))
            assert (not context) == ("is empty" in caplog.text)
            assert sum(map(estimate_tokens, context)) <= budget
            request = json.dumps(context)
            assert '"text": ""' not in request
            for id in (f"call{number}" for number in range(3)):
                assert request.count(f'"{id}"') in (0, 2)
                assert (f"rs_{id}" in request) == (f"fc_{id}" in request)
        assert context


async def test_a_context_in_which_nothing_fits_is_reported(store, caplog):
    chat = store.conversation("c")
    for message in ({"role": "system", "content": "help"}, {"role": "assistant", "tool_calls": [CALL]}):
        await chat.append(message)
    await chat.append({"role": "tool", "tool_call_id": "c1", "content": "2"})
    assert await chat.context(30) == []
    assert "does not fit into 30 tokens" in caplog.text
    with pytest.raises(OutOfRangeError, match="Allow more tokens"):
        await chat.context(30, strict=True)
