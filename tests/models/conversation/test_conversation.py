"""Tests conversations: their messages are stored once and in one order, even with several writers."""

from __future__ import annotations

import asyncio
import itertools
import random
import subprocess
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncConversation, Edit, Message
from raftstate.models.base import scan
from raftstate.models.conversation.tokens import estimate_tokens
from raftstate.models.conversation.tool_calls import LEFT_OUT, NO_RESULT
from raftstate.server.machine.commands import budget
from tests.models.memory_store import MemoryStore, StoppedError


async def test_a_message_that_is_appended_twice_is_stored_once(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    first = await chat.append({"role": "user", "content": "hi"}, id="m1")
    assert (first.id, first.position, first.content) == ("m1", 1, {"role": "user", "content": "hi"})
    again = store.conversation("c")
    assert await again.append("something else", id="m1") == first
    second = await again.append("hello")
    assert second.position == 2
    assert await chat.messages() == [first, second]
    assert await store.conversation("other").messages() == []


async def test_append_says_whether_the_message_is_new(store: raftstate.AsyncClient) -> None:
    chat, workflow = store.conversation("c"), store.workflow("w")
    assert [(await chat.append("hi", id="m1")).new for _ in range(2)] == [True, False]
    assert [(await store.conversation("c").append("hi", id=id)).new for id in ("m1", None)] == [False, True]
    assert [(await workflow.events.append("begun", id="e1")).new for _ in range(2)] == [True, False]


async def test_concurrent_writers_get_different_positions(store: raftstate.AsyncClient) -> None:
    chats = [store.conversation("c") for _ in range(5)]
    made = await asyncio.gather(
        *(chat.append([number], id=f"{number}") for number in range(8) for chat in chats)
    )
    assert sorted({message.position for message in made}) == list(range(1, 9))
    assert sorted(message.content for message in await chats[0].messages()) == [
        [number] for number in range(8)
    ]


async def test_an_answer_to_a_message_that_is_no_longer_the_last_is_refused(
    store: raftstate.AsyncClient,
) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    question = await chat.append("question", after=0)
    await chat.append("answer", after=question.position, id="a")
    with pytest.raises(raftstate.ConflictError, match="'c' is now number 2, not 1"):
        await other.append("another answer", after=question.position)
    assert (
        await other.append("answer", after=question.position, id="a")
    ).position == 2  # a retry of the stored answer
    assert await chat.length() == 2


@pytest.mark.gate
async def test_messages_come_in_pages_and_the_context_keeps_to_its_limit(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    for number in range(1, 251):
        await chat.append(number)
    assert [message.content for message in await chat.messages(after=10, limit=3)] == [11, 12, 13]
    assert [message.content for message in await chat.latest(2)] == [249, 250]
    assert await chat.context(150, count=lambda _: 1) == list(range(101, 251))
    assert await chat.context(10_000, count=lambda _: 1) == list(range(1, 251))
    assert await chat.context(500, count=lambda number: number) == [249, 250]
    assert await chat.context(0) == []


async def test_erase_also_removes_old_revisions(store: raftstate.AsyncClient) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    before = (await store.put("x", b"")).revision
    await chat.append("secret", id="m1")
    seen = (await store.put("x", b"")).revision
    await other.length()
    await chat.erase()
    assert await other.messages() == []
    with pytest.raises(raftstate.OutOfRangeError):
        await store.range(revision=seen)
    assert before < seen
    assert (await other.append("new", id="m1")).position == 1


@pytest.mark.gate
async def test_large_deletes_are_split_into_several_transactions(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "RANGE_DELETE_KEYS_MAX", 20)
    chat = store.conversation("c")
    monkeypatch.setattr(scan, "DELETED_KEYS_MAX", 5)
    for number in range(30):
        await chat.append(number)
    await chat.erase()
    assert await chat.messages() == []
    async with store.workflow("w").claim() as run:
        for number in range(30):
            await run.step(f"{number}", int)
            await run.checkpoint(number)
        await run.delete()
    assert [row.key for row in (await store.range()).kvs] == [b"\x07workflow life\x00\x07w\x00"]


async def test_a_message_appended_during_an_erase_stays(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    await chat.append("old")
    erase = store.erase

    async def late(key: bytes, *, timeout: float | None = None) -> object:
        await other.append("new")
        return await erase(key, timeout=timeout)

    monkeypatch.setattr(store, "erase", late)
    await chat.erase()
    await other.append("newer")
    assert [message.content for message in await chat.messages()] == ["new", "newer"]


async def test_append_never_returns_the_message_that_replaced_an_erased_one(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    await other.append("old", id="m1")
    get = store.get

    async def late(key: bytes, **options: object) -> object:
        row = await get(key, **options)
        monkeypatch.undo()
        await other.erase()
        await other.append("new", id="m2")
        return row

    monkeypatch.setattr(store, "get", late)
    assert (await chat.append("old", id="m1")).position == 2
    assert [message.content for message in await chat.messages()] == ["new", "old"]


@pytest.mark.parametrize("letter", ["a", "\0"])
async def test_names_and_ids_may_have_any_length(store: raftstate.AsyncClient, letter: str) -> None:
    for length in (100, 101, 256, 257):
        chat = store.conversation(letter * length)
        message = await chat.append(length, id=letter * length)
        assert await chat.messages() == [message]
    assert {len(name) async for name in store.conversations()} == {100, 101, 256, 257}


async def test_a_message_missing_from_the_store_is_reported_as_data_loss(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    for number in range(3):
        await chat.append(f"text {number}")
    [row] = [row for row in await store.range() if b"text 1" in row.value]
    await store.delete(row.key)
    with pytest.raises(raftstate.DataLossError, match="message 2 of conversation 'c' was deleted"):
        await chat.messages()


async def test_pages_before_any_message_can_be_read(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    for number in range(1, 31):
        await chat.append(number)
    page = await chat.latest(10)
    earlier = await chat.messages(before=page[0].position, limit=10)
    assert [message.content for message in earlier + page] == [*range(11, 31)]
    assert await chat.messages(before=1) == []


async def test_a_conversation_keeps_its_owner_and_is_listed_under_that_owner(
    store: raftstate.AsyncClient,
) -> None:
    for name, owner in (("1", "ann"), ("2", "bob"), ("3", "ann"), ("4", None)):
        await store.conversation(name, owner=owner).append("hi")
    assert [name async for name in store.conversations(owner="ann")] == ["1", "3"]
    assert [name async for name in store.conversations()] == ["1", "2", "3", "4"]
    assert await store.conversation("2").owner() == "bob"
    with pytest.raises(raftstate.InvalidArgumentError, match="'2' belongs to 'bob', not to 'ann'"):
        await store.conversation("2", owner="ann").messages()
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to"):
        await store.conversation("2", owner="ann").append("hi")


async def test_a_restarted_program_finds_the_unanswered_messages(store: raftstate.AsyncClient) -> None:
    for name in ("a", "b"):
        await store.conversation(name).append("question", id="q", pending=True)
    await store.conversation("b").append("answer", id="a", answers="q")
    assert [name async for name in store.conversations(pending=True)] == ["a"]
    chat, other = store.conversation("a"), store.conversation("a")
    [question] = await chat.pending()
    assert question.content == "question"
    answers = [each.append(number, answers=question.id) for number, each in enumerate((chat, other))]
    results = await asyncio.gather(*answers, return_exceptions=True)
    refused, stored = sorted(results, key=lambda result: isinstance(result, Message))
    assert isinstance(refused, raftstate.ConflictError)
    assert "message 'q' of conversation 'a' does not wait for an answer" in str(refused)
    assert await chat.messages(after=1) == [stored]
    assert await chat.pending() == []
    assert (
        await store.conversation("b").append("answer", id="a", answers="q")
    ).position == 2  # a retry of the stored answer


async def test_an_answer_to_several_questions_is_stored_if_all_of_them_are_pending(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    for id in ("one", "two", "three"):
        await chat.append(id, id=id, pending=True)
    await chat.append("1, 2", answers=["one", "two", "one"])
    assert [question.id for question in await chat.pending()] == ["three"]
    with pytest.raises(raftstate.ConflictError, match="message 'two' of conversation 'c' does not wait"):
        await chat.append("2, 3", answers=["three", "two"])
    with pytest.raises(raftstate.ConflictError, match="no message of conversation 'c' waits for this answer"):
        await chat.append("nothing", answers=[])
    assert [question.id for question in await chat.pending()] == ["three"]
    assert await chat.length() == 4


async def test_acknowledge_ends_the_wait_for_an_answer(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    await chat.append("for your information", id="m", pending=True)
    for _ in range(2):
        await chat.acknowledge("m")
    assert await chat.pending() == []
    with pytest.raises(raftstate.OutOfRangeError, match="conversation 'c' has no message 'typo'"):
        await chat.acknowledge("typo")


async def test_an_answer_is_refused_if_its_question_is_acknowledged_first(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    await chat.append("question", id="m", pending=True)
    get = store.get

    async def late(key: bytes, *, timeout: float | None = None) -> object:
        row = await get(key, timeout=timeout)
        if b"pending" in key:
            monkeypatch.undo()
            await other.acknowledge("m")
        return row

    monkeypatch.setattr(store, "get", late)
    with pytest.raises(raftstate.ConflictError, match="does not wait for an answer"):
        await chat.append("answer", answers="m")
    assert await chat.length() == 1


async def test_an_edit_keeps_the_earlier_versions(store: raftstate.AsyncClient) -> None:
    times = iter(datetime(2024, 5, day, tzinfo=UTC) for day in range(1, 9))
    chat = AsyncConversation(store, "c", now=lambda: next(times))
    await chat.append("teh", id="m")
    fork = await chat.fork("d")
    for _ in range(2):
        await chat.edit("m", "the")
    edited = await chat.edit("m", "the end")
    assert [await chat.messages(), await fork.messages()] == [[edited]] * 2
    assert edited.content == "the end"
    assert edited.created_at == datetime(2024, 5, 1, tzinfo=UTC)
    assert edited.edits == (
        Edit("teh", datetime(2024, 5, 3, tzinfo=UTC)),
        Edit("the", datetime(2024, 5, 5, tzinfo=UTC)),
    )


async def test_a_fork_shares_messages_and_erase_returns_the_forks_that_still_have_them(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c", owner="ann")
    for id in ("m1", "m2", "m3"):
        await chat.append(id, id=id)
    fork = await chat.fork("d", after="m2")
    await fork.append("other")
    await (await chat.fork("e", after=1, owner="bob")).append("another")
    assert [message.content for message in await fork.messages()] == ["m1", "m2", "other"]
    assert [name async for name in store.conversations(owner="ann")] == ["c", "d"]
    assert await chat.erase() == ["d", "e"]
    assert [message.content for message in await fork.messages()] == ["m1", "m2", "other"]
    for after in ("m9", 9):
        with pytest.raises(raftstate.OutOfRangeError, match="conversation 'd' has no message"):
            await fork.fork("f", after=after)
    assert await fork.erase() == ["e"]
    assert await store.conversation("e").erase() == []
    assert (await store.range()).kvs == ()


async def test_a_fork_can_not_take_the_name_of_another_conversation(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c", owner="ann")
    await chat.append("1")
    await store.conversation("d", owner="bob").append("2")
    with pytest.raises(
        raftstate.ConflictError, match="'d' exists, but is not a fork of conversation 'c' after 1"
    ):
        await chat.fork("d")


async def test_erase_with_forks_also_erases_the_forks(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    await chat.append("1")
    fork = await chat.fork("d")
    await fork.append("2")
    await fork.fork("e")
    assert await fork.erase(forks=True) == ["c"]
    assert [name async for name in store.conversations()] == ["c"]


async def test_an_erase_with_forks_that_dies_at_any_request_is_finished_by_the_next_one() -> None:
    is_cut_off, requests = True, 0
    while is_cut_off:
        store = MemoryStore()
        chat = AsyncConversation(store, "c", "ann")
        await chat.append("1")
        await (await chat.fork("d")).append("2")
        store.requests_left = requests
        try:
            await chat.erase(forks=True)
            is_cut_off = False
        except StoppedError:
            store.requests_left = None
            assert await chat.erase(forks=True) == []
        assert store.rows == {}
        requests += 1
    assert requests > 10


async def test_a_context_is_valid_for_model_providers(store: raftstate.AsyncClient) -> None:
    chat = store.conversation("c")
    question = {"role": "user", "content": "what is it?"}
    call = {"role": "assistant", "content": "", "tool_calls": [{"id": "1"}, {"id": "2"}]}
    result = {"role": "tool", "tool_call_id": "1", "content": "42"}
    for message in (question, call, question, result):
        await chat.append(message)
    lost = {"role": "tool", "tool_call_id": "2", "content": NO_RESULT}
    whole = [question, call, result, lost, question]
    assert await chat.context(5, count=lambda _: 1) == whole
    assert await chat.context(4, count=lambda _: 1) == [question]
    assert [message.content for message in await chat.messages()] == [question, call, question, result]


async def test_pending_questions_come_last_in_the_context_until_work_on_them_begins(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    first, second, third = ({"role": "user", "content": text} for text in ("one", "two", "three"))
    answer = {"role": "assistant", "content": "1"}
    call = {"role": "assistant", "content": "", "tool_calls": [{"id": "1"}]}
    result = {"role": "tool", "tool_call_id": "1", "content": "42"}
    for question in (first, second, third):
        await chat.append(question, id=question["content"], pending=True)
    assert await chat.context(100) == [first, second, third]
    await chat.append(answer, answers="one")
    assert await chat.context(100) == [first, answer, second, third]
    await chat.append(call)
    await chat.append(result)  # belongs to question "two", so it must follow that question
    assert await chat.context(100) == [first, second, third, answer, call, result]


class Interrupted(MemoryStore):
    """Does `work` right before request number `at`."""

    at = -1
    work: Callable[[], Awaitable[object]]

    async def _request(self) -> None:
        self.at -= 1
        if self.at == -1:
            await self.work()
        await super()._request()


async def test_a_question_that_comes_while_another_is_answered_is_left_to_its_own_answer() -> None:
    for request in itertools.count():
        store = Interrupted()
        chat, other = AsyncConversation(store, "c"), AsyncConversation(store, "c")
        await chat.append({"role": "user", "content": "price?"}, id="price", pending=True)
        questions = [message.id for message in await chat.pending()]

        async def answer_another(chat: AsyncConversation = other) -> None:
            await chat.append({"role": "user", "content": "colour?"}, id="colour", pending=True)
            await chat.append({"role": "assistant", "content": "red"}, answers="colour")

        store.at, store.work = request, answer_another
        said = [message["content"] for message in await chat.context(100, answers=questions)]
        # Never the other question without its answer: the model would answer it, too.
        assert said in (["price?"], ["colour?", "red", "price?"])
        if store.at >= 0:
            break
    assert request > 3


async def test_a_context_has_only_the_pending_messages_that_are_to_be_answered(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    for text in ("one", "two", "three"):
        await chat.append({"role": "user", "content": text}, id=text, pending=text != "two")
    assert [each["content"] for each in await chat.context(100, answers="one")] == ["one", "two"]
    assert [each["content"] for each in await chat.context(100, answers=["one", "three"])] == [
        "one",
        "two",
        "three",
    ]


@pytest.mark.gate
async def test_the_system_message_stays_in_the_context_however_long_the_chat(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    system = [{"role": "system", "content": "be kind"}, {"role": "developer", "content": "be brief"}]
    for message in system:
        await chat.append(message)
    assert await chat.context(2, count=lambda _: 1) == system
    said = [{"role": role, "content": "hi"} for _ in range(20) for role in ("user", "assistant")]
    for message in said:
        await chat.append(message)
    assert await chat.context(42, count=lambda _: 1) == system + said
    assert await chat.context(6, count=lambda _: 1) == system + said[-4:]
    assert await chat.context(7, count=lambda _: 1) == system + said[-4:]  # the user must begin
    assert await chat.context(8, count=lambda _: 1) == system + said[-6:]
    assert await chat.context(3, count=lambda _: 1) == []


async def test_tool_calls_stay_in_the_context_even_if_their_question_does_not_fit(
    store: raftstate.AsyncClient,
) -> None:
    chat = store.conversation("c")
    await chat.append({"role": "user", "content": "find the bug"})
    for number in range(5):
        await chat.append({"role": "assistant", "content": "", "tool_calls": [{"id": f"{number}"}]})
        await chat.append({"role": "tool", "tool_call_id": f"{number}", "content": "42"})
    await chat.append({"role": "user", "content": "go on"})
    stored = [message.content for message in await chat.messages()]
    begin = {"role": "user", "content": LEFT_OUT}
    assert await chat.context(11, count=lambda _: 1) == [begin, *stored[3:]]
    assert await chat.context(12, count=lambda _: 1) == stored


@pytest.mark.parametrize(
    "image",
    [
        {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 1_000_000}},
        {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "A" * 1_000_000}},
        {"type": "tool_result", "content": [{"type": "image", "source": {"data": "A" * 1_000_000}}]},
    ],
)
def test_an_image_counts_by_its_tokens_and_not_by_its_bytes(image: dict[str, Any]) -> None:
    text = {"type": "text", "text": "what is it?"}
    assert 3_200 < estimate_tokens({"role": "user", "content": [text, image, image]}) < 3_300


async def test_a_context_read_during_an_erase_has_only_the_new_messages(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat, other = store.conversation("c"), store.conversation("c")
    for number in range(20):
        await chat.append(number)

    async def begin_anew() -> None:
        await other.erase()
        await other.append("new")

    def count(content: object) -> int:
        if content == 15:
            erasing.append(asyncio.get_running_loop().create_task(begin_anew()))
        return 1

    erasing: list[asyncio.Task[None]] = []
    range_of = store.range

    async def late(*args: Any, **kwargs: Any) -> object:
        if erasing:
            await erasing.pop()
        return await range_of(*args, **kwargs)

    monkeypatch.setattr(store, "range", late)
    assert await chat.context(100, count=count) == ["new"]


@pytest.mark.slow
def test_the_synchronous_api_and_invalid_arguments(url: str) -> None:
    with raftstate.connect(url) as store:
        chat = store.conversation("c" * 1_000)
        message = chat.append({"a": 1}, id="x" * 1_000)
        assert chat.latest() == chat.messages() == [message]
        assert (chat.length(), chat.context(100)) == (1, [{"a": 1}])
        chat.erase()
        assert chat.messages() == []
        for name in ("", 7):
            with pytest.raises(raftstate.InvalidArgumentError, match="conversation's name"):
                store.conversation(name)  # type: ignore[arg-type]
        for owner in ("", 7, "\ud800"):
            with pytest.raises(raftstate.InvalidArgumentError, match="conversation's owner must be"):
                store.conversation("c", owner=owner)  # type: ignore[arg-type]
        with pytest.raises(raftstate.InvalidArgumentError, match="message's id must be"):
            chat.append("hi", id="")
        with pytest.raises(raftstate.InvalidArgumentError, match="after must be a whole number"):
            chat.fork("d", after=1.5)  # type: ignore[arg-type]
        with pytest.raises(raftstate.InvalidArgumentError, match=r"this message takes 8,000,0.. bytes"):
            chat.append("x" * 8_000_000)
        chat.edit(chat.append("x" * 3_900_000, id="large").id, "y" * 3_900_000)
        with pytest.raises(raftstate.InvalidArgumentError, match="this message takes 11,7"):
            chat.edit("large", "z" * 3_900_000)
        with pytest.raises(raftstate.InvalidArgumentError, match="can't save content"):
            chat.append({1, 2})


BACK_END = """
import sys
import raftstate

with raftstate.connect(sys.argv[1], timeout=30) as store:
    chat = store.conversation("c")
    for number in range(8):
        print("ask", flush=True)
        chat.append(f"question {number}", id=f"q{number}", pending=True)
        for question in chat.pending():
            print("answer", flush=True)
            chat.append(f"answer to {question.content}", answers=question.id)
    print("fork", flush=True)
    chat.fork("draft", after="q3").append("thought")
    print("erase", flush=True)
    store.conversation("draft").erase()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "kills", [1, pytest.param(200, marks=[pytest.mark.prove, pytest.mark.timeout(1_800)])]
)
def test_each_question_has_one_answer_even_if_the_back_end_is_killed_repeatedly(url: str, kills: int) -> None:
    dice = random.Random(kills)
    for stops_at in [*(dice.randrange(19) for _ in range(kills)), None]:
        command = [sys.executable, "-c", BACK_END, url]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as back_end:
            assert back_end.stdout is not None
            for told, _ in enumerate(back_end.stdout):
                if told == stops_at:
                    back_end.kill()
    assert back_end.returncode == 0
    with raftstate.connect(url) as store:
        said = [message.content for message in store.conversation("c").messages()]
        assert said == [text for n in range(8) for text in (f"question {n}", f"answer to question {n}")]
        assert len(list(store.scan())) == 2 * len(said) + 2
