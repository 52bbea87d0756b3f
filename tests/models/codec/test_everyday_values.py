"""Every call stores enums and subclasses of plain types as their plain values."""

from __future__ import annotations

import enum
from collections import OrderedDict
from typing import Any

import pydantic
import pytest

import raftstate
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import detach
from raftstate.models.codec.shapes import shape_of


class Text(str):
    """Like the `text` of a LangChain message."""


class Score(float):
    """Like numpy's float64."""


class Mood(enum.Enum):
    GLAD = "glad"


class Review(pydantic.BaseModel):
    mood: Mood = Mood.GLAD
    votes: dict[Mood, int] = {Mood.GLAD: 1}


T = Text("t")
GIVEN = {T: [T, Score(0.5), OrderedDict(a=T)], **Review().model_dump()}
PLAIN = {"t": ["t", 0.5, {"a": "t"}], "mood": "glad", "votes": {"glad": 1}}


def test_they_have_the_bytes_of_their_plain_values() -> None:
    assert codec.encode(GIVEN) == codec.encode(PLAIN)
    with pytest.raises(raftstate.InvalidArgumentError, match="would both be 'glad'"):
        codec.encode({Mood.GLAD: 1, "glad": 2})


def test_a_conversation_takes_them(store: raftstate.Client) -> None:
    chat = store.conversation(T, owner=T, title=T, metadata=GIVEN, keep=600)
    assert chat.append(GIVEN, id=T, by=T, pending=True).content == PLAIN
    with chat.answer(T, by=T) as answer:
        answer.write(T)
    assert chat.edit(T, T, by=T).content == "t"
    chat.set_title(T)
    chat.update_metadata(GIVEN)
    chat.assign(T)
    chat.summarize(T, upto=T)
    assert (chat.title(), chat.metadata(), chat.assigned()) == ("t", PLAIN, "t")
    assert chat.fork(Text("fork"), owner=T).summary().text == "t"


def test_a_memory_takes_them(store: raftstate.Client) -> None:
    memory = store.memory(T)
    added = memory.add(T, kind=T, because=T, metadata=GIVEN)
    assert added.to_dict()["metadata"] == PLAIN
    added.update(Text("tea"), because=T)
    added.outcome(T, score=Score(1))
    assert added.to_dict() == memory.get(Text(added.id)).to_dict()
    assert memory.search(T, kind=T, metadata={"mood": Mood.GLAD}) == [added]
    (chat := store.conversation("lesson")).append("hello")
    for answer in (Text('["t"]'), [T], [{"text": T, "kind": T}]):
        chat.append(T)
        assert [each.text for each in memory.learn_from(chat, lambda _, answer=answer: answer)] == ["t"]


def test_an_agent_takes_them(store: raftstate.Client) -> None:
    agent = store.agent(T, states={T: {T: T}}, owner=T)
    agent.send(T, GIVEN, id=T, by=T, why=T)
    assert (agent.state(), agent.data()) == ("t", PLAIN)


def test_a_workflow_takes_them(store: raftstate.Client) -> None:
    workflow = store.workflow(T, owner=T, keep=600)
    workflow.checkpoint(GIVEN, metadata=GIVEN, tag=T)
    assert workflow.restore(tag=T).state == PLAIN
    assert workflow.events.append(T, GIVEN, id=T).data == PLAIN
    with workflow.claim() as run:
        assert run.step(T, lambda: GIVEN) == PLAIN


def test_a_file_takes_them(store: raftstate.Client) -> None:
    with store.file(T, "w", owner=T) as file:
        file.write(T)
    with store.file(T) as file:
        assert file.read() == "t"


def test_a_job_takes_them(store: raftstate.Client) -> None:
    job = store.queue(T).add(GIVEN, id=T, owner=T, group=T)
    job.send(T, GIVEN, id=T)
    assert job.data == PLAIN


@pytest.mark.parametrize("hint", [str, Any, str | None])
def test_a_typed_job_takes_a_subclass_of_str(hint) -> None:
    assert shape_of(hint, "result").encode(T, "result") == codec.encode("t")


@pytest.mark.parametrize("hint", [Any, dict, dict[str, Any]])
def test_a_typed_job_takes_a_dump_with_enums(hint) -> None:
    assert detach(shape_of(hint, "result").encode(GIVEN, "result"))[0] == codec.encode(PLAIN)
