"""Answers that grow, and how followers see them."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

import pytest

import raftstate
from raftstate import (
    ClosedError,
    ConflictError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
)
from raftstate.models import Part
from raftstate.models.conversation import answers
from raftstate.models.conversation.keys import pending_key
from tests.models.base.following import WAIT_S, take
from tests.models.conversation.messages import notes
from tests.models.queue import queues

clock = queues.clock


@pytest.fixture
async def chat(store, monkeypatch):
    monkeypatch.setattr(answers, "PAUSE_S", 0.001)
    chat = store.conversation("c", owner="ann")
    await chat.append({"role": "user", "content": "why?"}, id="q", pending=True)
    return chat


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


@pytest.mark.gate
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
    await late._exit_stack.aclose()  # revokes its lease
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


@pytest.mark.parametrize("last", ["cut off", "acknowledge", "migrate"])
async def test_a_conversation_expires_whatever_its_last_write_was(store, clock, last):
    chat = store.conversation("c", keep=100)
    await chat.append("why?", id="q", pending=True)
    with suppress(KeyError):
        async with chat.answer("q") as answer:
            await answer.write("Beca")
            raise KeyError
    if last == "acknowledge":
        await chat.acknowledge("q")
    elif last == "migrate":
        await chat.set_title("Why")
        await store.conversation("c", migrations=[str.upper]).migrate()
    clock.now_s += 101
    assert (await chat.messages(), (await store.upkeep())["conversations"], await notes(store)) == ([], 1, ())


async def test_an_answer_is_dropped_if_its_question_is_no_longer_pending(store, chat):
    follower, answer = chat.follow(after=1), await chat.answer("q").__aenter__()
    await take(follower, 1)
    await store.delete(pending_key(chat.name, "q"))  # it knows no other row
    assert await chat.unfinished() == []
    assert (await follower.next(WAIT_S)).kind == "dropped"

    async def write_on():
        while True:
            await answer.write("more")

    with pytest.raises(ConflictError, match="this writer has lost message 'q'"):
        await asyncio.wait_for(write_on(), WAIT_S)
    await answer.__aexit__(KeyError, KeyError(), None)


async def test_an_erase_while_a_writer_begins_is_a_conflict(chat, monkeypatch):
    commit = answers.commit

    async def late(*arguments, **options):
        await chat.erase()
        await commit(*arguments, **options)

    monkeypatch.setattr(answers, "commit", late)
    with pytest.raises(ConflictError):
        await chat.answer("q").__aenter__()


async def test_a_block_may_handle_the_errors_of_write_and_finish(chat, monkeypatch):
    monkeypatch.setattr(answers, "ENTRY_BYTES_MAX", 10)
    async with chat.answer("q") as answer:
        with pytest.raises(InvalidArgumentError, match="at most 10 bytes"):
            await answer.write("far too long")
        await answer.write("short")
        await chat.acknowledge("q")
        with pytest.raises(ConflictError):
            await answer.finish()
    assert (answer.message, await chat.length()) == (None, 1)


async def test_a_stored_answer_is_no_error_if_its_lease_cannot_be_revoked(store, chat, monkeypatch):
    async def closed(*_):
        raise ClosedError("the client was closed")

    monkeypatch.setattr(type(store.lease(10)), "revoke", closed)
    async with chat.answer("q") as answer:
        await answer.write("so")
    assert await chat.latest(1) == [answer.message]


@pytest.mark.parametrize("moment", ["after __aenter__", "before __aexit__"])
def test_a_keyboard_interrupt_at_the_edge_of_the_block_frees_the_question(url, moment):
    def interrupting(coroutine):
        if moment == f"before {coroutine.__name__}":
            coroutine.close()
            raise KeyboardInterrupt
        result = store._run(coroutine)
        if moment == f"after {coroutine.__name__}":
            raise KeyboardInterrupt
        return result

    with raftstate.connect(url, timeout=WAIT_S) as store:
        chat = store.conversation("c")
        chat.append("why?", id="q", pending=True)
        answer = chat.answer("q", ttl=600)
        answer._run = interrupting
        with pytest.raises(KeyboardInterrupt), answer:
            pass
        assert [each.id for each in chat.pending()] == ["q"]


def test_threads_answer_too(url):
    with raftstate.connect(url, timeout=WAIT_S) as store:
        chat = store.conversation("c")
        chat.append("why?", id="q", pending=True)
        with chat.answer("q", ttl=600) as answer, chat.follow(after=1) as follower:
            answer.write("so")
            while not (part := next(follower).data).text:
                pass
        assert (part.text, answer.text, chat.latest(1)) == ("so", "so", [answer.message])


@pytest.mark.slow
async def test_a_writer_that_is_cancelled_at_any_moment_leaves_no_claim_and_no_task(store, chat):
    async def write(question):
        async with chat.answer(question) as answer:
            for _ in range(20):
                await answer.write("word ")

    for turns in itertools.count():
        question = (await chat.append("why?", pending=True)).id
        writing = asyncio.create_task(write(question))
        for _ in range(int(1.1**turns) + turns):
            await asyncio.sleep(0)
        if not writing.cancel():
            break
        with suppress(asyncio.CancelledError):
            await writing
        assert all(part.is_cut_off for part in await chat.unfinished())
        running = {task.get_coro().__name__ for task in asyncio.all_tasks()}
        assert not running & {"_keep_flushing", "_keep_alive"}
    await writing
