"""Answers that grow, and how followers see them."""

from __future__ import annotations

import asyncio
import itertools

import pytest

import raftstate
from raftstate import ConflictError, FailedPreconditionError, IndefiniteError, InvalidArgumentError
from raftstate.models import Part, answers
from raftstate.models.conversation_notes import NOTES
from raftstate.models.tuples import pack
from tests.models import queues
from tests.models.test_following import WAIT_S, take

store = queues.store


@pytest.fixture
async def chat(store, monkeypatch):
    monkeypatch.setattr(answers, "PAUSE_S", 0.001)
    chat = store.conversation("c", owner="ann")
    await chat.append({"role": "user", "content": "why?"}, id="q", pending=True)
    return chat


async def notes(store):
    return (await store.range(prefix=pack((NOTES,)))).kvs


async def test_a_reader_sees_the_answer_grow_and_then_one_message(store, chat):
    follower = chat.follow(after=1)
    async with chat.answer("q", by="bot") as answer:
        assert (await follower.next(WAIT_S)).data == Part("q", "")
        await answer.write("Be")
        first = await follower.next(WAIT_S)
        await answer.write("cause")
        assert [first.data, (await follower.next(WAIT_S)).data] == [Part("q", "Be"), Part("q", "cause", 2)]
        assert (await chat.follow(after=first.id).next(WAIT_S)).data == Part("q", "cause", 2)
        assert (await chat.unfinished(), await chat.pending()) == ([Part("q", "Because")], [])
    last = await follower.next(WAIT_S)
    assert (last.kind, last.data) == ("message", answer.message)
    assert (last.data.content, last.data.by) == ({"role": "assistant", "content": "Because"}, "bot")
    assert (last.data.answers, await chat.length(), await notes(store)) == (("q",), 2, ())


async def test_commits_are_a_quarter_of_a_second_apart_however_many_parts_come(store, chat, monkeypatch):
    monkeypatch.undo()
    loop, times, txn = asyncio.get_running_loop(), [], store.txn
    monkeypatch.setattr(store, "txn", lambda: times.append(loop.time()) or txn())
    async with chat.answer("q", ttl=600) as answer:
        for number in itertools.count():
            await answer.write("word ")
            if number >= 2_000 and len(times) >= 4:
                break
    # The last commit stores the message.
    assert min(later - earlier for earlier, later in itertools.pairwise(times[:-1])) > 0.24
    assert (await chat.length(), answer.message.content["content"]) == (2, "word " * (number + 1))


async def test_of_many_writers_one_gets_the_question(store, chat):
    writers = [store.conversation("c").answer("q", by=f"writer {number}") for number in range(8)]
    begun = await asyncio.gather(*(each.__aenter__() for each in writers), return_exceptions=True)
    [winner] = [each for each in begun if each in writers]
    told = f"writer {writers.index(winner)} is answering message 'q' of conversation 'c'"
    assert [str(each) for each in begun if isinstance(each, ConflictError)] == [told] * 7
    with pytest.raises(ConflictError, match=told):
        await chat.append("mine", answers="q")
    await winner.__aexit__(None, None, None)
    with pytest.raises(ConflictError, match="does not wait for an answer"):
        await chat.answer("q").__aenter__()


async def test_an_error_in_the_block_cuts_the_answer_off_with_all_its_text(chat):
    async def fail():
        async with chat.answer("q") as answer:
            await answer.write("Beca")
            raise KeyError

    with pytest.raises(KeyError):
        await fail()
    told = await take(chat.follow(after=1), 2)
    assert [(each.kind, each.data) for each in told] == [
        ("part", Part("q", "Beca")),
        ("cut off", Part("q", "", 4, True)),
    ]
    assert [each.id for each in await chat.pending()] == ["q"]
    async with chat.answer("q") as answer:
        await answer.write("No")
        follower, text = chat.follow(after=told[-1].id), "Beca"
        while text != "No":
            part = (await follower.next(WAIT_S)).data
            text = text[: part.offset] + part.text


async def test_a_writer_whose_lease_has_ended_stores_nothing_over_the_next_one(store, chat):
    follower, late = chat.follow(after=1), await chat.answer("q").__aenter__()
    await take(follower, 1)
    await late._leaving.aclose()  # revokes its lease
    assert (await follower.next(WAIT_S)).kind == "cut off"
    async with store.conversation("c").answer("q") as answer:
        with pytest.raises(ConflictError, match="is answering"):
            await late.__aexit__(None, None, None)
        await answer.write("the second")
    assert [each.content["content"] for each in await chat.messages()] == ["why?", "the second"]


@pytest.mark.parametrize(("stop", "kind"), [("acknowledge", "dropped"), ("erase", "deleted")])
async def test_a_writer_learns_that_its_question_is_gone(store, chat, stop, kind):
    follower = chat.follow(after=1)

    async def write_on():
        async with chat.answer("q") as answer:
            await take(follower, 1)
            await (chat.acknowledge("q") if stop == "acknowledge" else chat.erase())
            while True:
                await answer.write("more")

    with pytest.raises(ConflictError, match="this writer has lost message 'q'"):
        await write_on()
    assert ((await follower.next(WAIT_S)).kind, await notes(store)) == (kind, ())


async def test_a_part_whose_commit_lost_its_answer_is_not_doubled(chat, monkeypatch):
    commit, lost = answers.commit, asyncio.Event()

    async def losing(*arguments, **options):
        await commit(*arguments, **options)
        monkeypatch.setattr(answers, "commit", commit)
        await lost.wait()
        raise IndefiniteError("lost")

    async with chat.answer("q") as answer:
        monkeypatch.setattr(answers, "commit", losing)
        follower = chat.follow(after=1)
        await take(follower, 1)
        await answer.write("ab")
        assert (await follower.next(WAIT_S)).data == Part("q", "ab")
        await answer.write("cd")
        lost.set()
        assert (await follower.next(WAIT_S)).data == Part("q", "cd", 2)
        assert await chat.unfinished() == [Part("q", "abcd")]


async def test_finish_stores_another_content_and_ends_the_writing(chat):
    async with chat.answer("q") as answer:
        await answer.write("text")
        for part in (7, "\ud800"):
            with pytest.raises(InvalidArgumentError, match="a part must be"):
                await answer.write(part)
        await answer.finish({"said": answer.text})
        with pytest.raises(FailedPreconditionError):
            await answer.write("late")
    assert [each.content for each in await chat.messages(after=1)] == [{"said": "text"}]


def test_threads_answer_too(tmp_path):
    with raftstate.connect(f"embedded:{tmp_path}", timeout=WAIT_S) as store:
        chat = store.conversation("c")
        chat.append("why?", id="q", pending=True)
        with chat.answer("q", ttl=600) as answer, chat.follow(after=1) as follower:
            answer.write("so")
            while not (part := next(follower).data).text:
                pass
        assert (part.text, answer.text, chat.latest(1)) == ("so", "so", [answer.message])
