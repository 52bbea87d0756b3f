"""Summaries, details and migrations of conversations."""

from __future__ import annotations

import pytest

from raftstate import FailedPreconditionError, InvalidArgumentError, OutOfRangeError
from raftstate.models import AsyncConversation, Details
from raftstate.models.base.log.log import Log
from raftstate.models.conversation.context import SUMMARY_BEGINS
from tests.models.base.following import take
from tests.models.conversation.messages import notes
from tests.models.memory_store import MemoryStore


def said(role, text):
    return {"role": role, "content": text}


async def talked(store):
    chat = AsyncConversation(store, "c")
    await chat.append(said("system", "be brief"))
    for number in (1, 2, 3):
        await chat.append(said("user", f"q{number}"), id=f"q{number}")
        await chat.append(said("assistant", f"a{number}"), id=f"a{number}")
    return chat


async def texts(chat, max_tokens=1_000, **options):
    context = await chat.context(max_tokens, **options)
    return [each["content"].removeprefix(SUMMARY_BEGINS) for each in context]


async def test_the_summary_that_covers_most_stands_for_its_messages_and_they_stay():
    chat = await talked(MemoryStore())
    await chat.summarize("two", upto="a2")
    await chat.summarize("one", upto=3)  # a slower worker
    assert await texts(chat) == ["be brief", "two", "q3", "a3"]
    assert ((await chat.summary()).upto, len(await chat.messages())) == (5, 7)
    assert await texts(await chat.fork("early", after="q2")) == ["be brief", "one", "q2"]
    await chat.summarize("all", upto=7)
    assert await texts(chat) == ["be brief", "all"]


async def test_a_summary_hides_no_question_and_leaves_room_for_the_last_message():
    chat = await talked(MemoryStore())
    await chat.append(said("user", "open"), id="open", pending=True)
    await chat.summarize("long " * 100, upto="open")
    assert await texts(chat, answers="open") == ["be brief", "long " * 100, "open"]
    for max_tokens in range(20, 170, 5):
        assert (await texts(chat, max_tokens))[-1] == "open"


@pytest.mark.parametrize(
    ("text", "upto", "error"),
    [
        ("s", 8, OutOfRangeError),
        ("s", "x", OutOfRangeError),
        ("s", 0, InvalidArgumentError),
        (7, 1, InvalidArgumentError),
    ],
)
async def test_a_wrong_summary_is_refused(text, upto, error):
    chat = await talked(MemoryStore())
    with pytest.raises(error):
        await chat.summarize(text, upto=upto)
    assert await chat.summary() is None


async def test_notes_that_an_erase_has_left_are_not_read_and_upkeep_deletes_them(store):
    chat = await talked(store)
    await chat.summarize("secret", upto=3)
    await Log(store, ("conversation", "c")).delete()
    chat = await talked(store)
    assert await chat.summary() is None
    await chat.summarize("new", upto=2)
    await store.upkeep()
    assert (len(await notes(store)), (await chat.summary()).text) == (1, "new")


async def test_details_change_one_by_one_and_lists_and_followers_have_them(store):
    chat = store.conversation("c", owner="ann", title="Refund", metadata={"tags": ["vip"], "plan": 1})
    await chat.append("hi")
    follower = chat.follow()
    assert [each.kind for each in await take(follower, 2)] == ["details", "message"]
    await chat.update_metadata({"plan": None, "lang": "de"})
    await chat.assign("refunds")
    await chat.set_title("A refund")
    wanted = Details("A refund", {"tags": ["vip"], "lang": "de"}, "refunds")
    assert Details(await chat.title(), await chat.metadata(), await chat.assigned()) == wanted
    [listed] = await store.recent_conversations("ann")
    assert Details(listed.title, listed.metadata, listed.assigned) == wanted
    assert ((await take(follower, 1))[0].data, await chat.owner()) == (wanted, "ann")
    with pytest.raises(InvalidArgumentError, match="the limit is 4,096"):
        await chat.update_metadata({"long": "x" * 4_080})


async def test_messages_are_migrated_on_read_and_in_bulk_and_keep_what_they_said():
    store = MemoryStore()
    old = AsyncConversation(store, "c")
    for number in range(120):
        await old.append(f"m{number}", id=f"m{number}")
    migrations = [lambda text: said("user", text), lambda message: {**message, "v": 2}]
    await AsyncConversation(store, "c", migrations=migrations[:1]).append(said("user", "m120"))
    chat = AsyncConversation(store, "c", migrations=migrations)
    await chat.append({**said("user", "m121"), "v": 2})
    wanted = [{**said("user", f"m{number}"), "v": 2} for number in range(122)]
    assert await chat.context(10_000) == wanted
    assert (await old.messages(limit=1))[0].content == "m0"
    assert (await chat.migrate(), await chat.migrate()) == (121, 0)
    assert [each.content for each in await old.messages(limit=200)] == wanted
    [edit] = (await chat.messages(limit=1))[0].edits
    assert (edit.content, edit.by) == ("m0", "migration 2")
    with pytest.raises(FailedPreconditionError, match="2 migrations, and here there are 1"):
        await AsyncConversation(store, "c", migrations=migrations[:1]).latest()
    with pytest.raises(FailedPreconditionError, match="2 migrations, and here there are 0"):
        await old.edit("m0", "in the old form")


async def test_a_message_keeps_who_wrote_and_who_edited_it():
    chat = AsyncConversation(MemoryStore(), "c")
    await chat.append("teh", id="m", by="ann")
    edited = await chat.edit("m", "the", by="bob")
    assert (edited.by, edited.edits[0].by) == ("ann", "bob")


async def test_pending_reads_the_head_only_if_a_message_waits(monkeypatch):
    store = MemoryStore()
    chat, keys, get = await talked(store), [], store.get
    monkeypatch.setattr(store, "get", lambda key, **options: keys.append(key) or get(key, **options))
    assert await chat.pending() == []
    assert chat._log.head_key not in keys
