"""Keeps an agent's history in a conversation.

A turn is two messages that a browser can show: the user's question and the agent's answer. The answer also
holds the whole turn in the framework's format; see `Native`. The job stores only where the turn begins, and
each replay reads the history from the conversation.

Each item of the history is one turn in the framework's format, or one other message.

A turn that stops leaves a third kind of message, with its tool calls, so that the model doesn't repeat them.
A worker that dies, or a job that is cancelled while it waits, can't append that. So each call is also noted
in the conversation, and the next turn appends what an ended job has left there.
"""

from __future__ import annotations

import asyncio
import json
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError, RaftstateError
from raftstate.integrations._shared.agents.calls import FORMAT, CallsSoFar, MadeCall, StoppedTurn
from raftstate.models import AsyncConversation
from raftstate.models.base.steps.running import log, step_key
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.formats import field_of, role_of
from raftstate.models.conversation.messages import Message, Native, Shortened
from raftstate.models.interface.conversations import NativeConversation
from raftstate.models.interface.running_job import RunningJob, misuse
from raftstate.models.queue.typed.context import AsyncJobContext

_STOPPED = {"role": "assistant", "content": "", "stopped": True}


class PlainMessage(NamedTuple):
    """A message that the framework has not written. `role`: "user", "assistant" or "system"."""

    role: str
    text: str


HistoryItem = str | PlainMessage | StoppedTurn


class Turn(NamedTuple):
    """A turn's messages as the framework's JSON. `shortened`: the whole history, if that has changed."""

    messages: str
    shortened: str | None = None


class Start(msgspec.Struct, frozen=True):
    """Where a turn begins.

    Attributes:
        question: the id of its question.
        length: how many messages the conversation had.
        pending: the other questions that had no answer. Each gets its own turn.
    """

    question: str
    length: int
    pending: list[str]


class Chat:
    """A conversation of a job's owner. Its requests wait out an outage, as the job's calls do.

    `id`: for a question that it appends. A retry from a step must not change it.
    `takes_shortened`: whether a shortened history replaces the messages before it.
    """

    def __init__(
        self,
        job: AsyncJobContext,
        conversation: AsyncConversation,
        framework: str,
        id: str,
        takes_shortened: bool,
    ) -> None:
        if not isinstance(conversation, AsyncConversation):
            expected = "chat must be a conversation, as `job.store.conversation(name)` returns it"
            raise misuse(job, f"{expected}; got {conversation!r:.80}", "chat")
        self._running = RunningJob(job)
        self._native = NativeConversation(conversation, self._running.outage_proof, job.owner)
        self.conversation = self._native.conversation
        self._job = job
        self._framework = framework
        self._id = id
        self._takes_shortened = takes_shortened
        self._whole: list[HistoryItem] = []
        """The items before this turn, without any shortening."""
        self.calls: dict[str, MadeCall] = {}
        """This turn's tool calls, by their steps."""
        self._noting = asyncio.Lock()

    async def begin(self, text: str, message_id: str | None) -> Start:
        """Find the question, or append it. This is the function of a step."""
        chat = self._native
        job = self._job
        try:
            await chat.check_owner()
        except InvalidArgumentError as error:
            if error.field != "owner" or job.owner is None:
                raise
            raise InvalidArgumentError(
                f"{chat.what} must belong to the job's owner {job.owner!r:.80}, or `forget` would miss it."
                " Give both the same `owner=`",
                field="chat",
            ) from error
        for each in await self._noted():
            if await self._has_ended(each):
                await self._append_calls(each)
        # A job's id is unique only in its queue, so it names the question only while that is pending.
        is_asked = await chat.is_pending(job.id)
        id = message_id or (job.id if is_asked else self._id)
        await self.conversation.append({"role": "user", "content": text}, id=id, pending=True)
        length, pending = await chat.length_and_pending()
        return Start(id, length, sorted(pending - {id}))

    async def history(self, start: Start) -> list[HistoryItem]:
        """Return the history before a turn: the framework's JSON for each of its turns, and other messages.

        A turn in which somebody has edited a message is plain, so that the model sees the edit.
        """
        found: dict[str, HistoryItem] = {}
        shortened: dict[str, Shortened] = {}
        edited: set[str] = set()
        answered: set[str] = set()  # the ids of questions, and of the runs that have answered them
        has_question = False
        async for message, native in self._native.messages_up_to(start.length):
            has_question |= message.id == start.question
            if any(not (each.by or "").startswith("migration ") for each in message.edits):
                edited.add(message.id)
            if message.id == start.question or message.id in start.pending:
                continue
            # What a run has done before it stopped counts until that run answers, whoever else does.
            is_stopped = bool(native and native.run and field_of(message.content, "stopped"))
            if native and native.question == start.question and (not is_stopped or native.run == self._id):
                continue
            is_ours = native is not None and native.framework in (self._framework, FORMAT)
            if native and is_ours and edited.isdisjoint((message.id, native.question)):
                if is_stopped and native.run in answered:
                    continue
                key = native.run if is_stopped else native.question
                # The turn's messages include the question, so they take its place.
                is_answered = native.question in answered
                for old in (native.run,) if is_stopped and is_answered else (native.run, native.question):
                    found.pop(old, None)
                    shortened.pop(old, None)
                found[key] = _history_item(native)
                if not is_stopped:
                    answered |= {native.run, native.question}
                if native.shortened is not None and self._takes_shortened:
                    shortened[key] = native.shortened
                continue
            plain = _plain(message)
            if plain is not None:
                found[message.id] = plain
        if not has_question:  # the conversation was deleted
            return []
        self._whole = list(found.values())
        # Take the newest shortened history whose source is unchanged, and add the items that came after it.
        for question, each in reversed(shortened.items()):
            if each.checksum == _checksum(self._whole[: each.replaces]):
                later = list(found.items())[each.replaces :]
                return [each.messages, *(item for id, item in later if id != question)]
        return self._whole

    async def finish(self, start: Start, content: Any, turn: Turn) -> None:
        """Append the answer. This is the function of a step."""
        chat = self._native
        question = start.question
        state = await chat.state_of(question)
        if state == "gone":
            log.warning("%s was deleted, so the answer of %s is not added", chat.what, self._running.what)
            return
        answers = [question] if state == "pending" else None
        await self._append({"role": "assistant", "content": content}, step_key(), answers, start, turn)
        if self.calls:
            await chat.note_calls(question, self._id, None)

    async def note_calls(self, start: Start, prompt: str) -> None:
        """Store `calls` for the next turn. A tool must not fail because of this."""
        try:
            async with self._noting:
                so_far = msgspec.msgpack.encode(self._so_far(start, prompt))
                await self._native.note_calls(start.question, self._id, so_far)
        except RaftstateError as error:
            log.warning("%s may forget the calls of %s: %s", self._native.what, self._running.what, error)

    async def keep_calls(self, start: Start, prompt: str) -> None:
        """Append the calls of this turn, which has stopped. A replay may not have come to all of them."""
        known = [each for each in await self._noted() if each.run == self._id]
        so_far = max([self._so_far(start, prompt), *known], key=lambda each: len(each.turn.calls))
        if so_far.turn.calls and await self._native.state_of(start.question) != "gone":
            await self._append_calls(so_far)

    def _so_far(self, start: Start, prompt: str) -> CallsSoFar:
        job = self._job
        turn = StoppedTurn(prompt, [*self.calls.values()])
        return CallsSoFar(start.question, self._id, job.queue, job.id, self._running.stable_id(""), turn)

    async def _noted(self) -> list[CallsSoFar]:
        return [decode_row(each, CallsSoFar, "a turn's calls") for each in await self._native.noted_calls()]

    async def _has_ended(self, calls: CallsSoFar) -> bool:
        """Return whether the job that has noted these calls has left them for good."""
        if (calls.queue, calls.job) == (self._job.queue, self._job.id):
            return calls.round != self._running.stable_id("")
        return not await self._running.is_under_way(calls.queue, calls.job)

    async def _append_calls(self, calls: CallsSoFar) -> None:
        turn = msgspec.json.encode(calls.turn)
        id = f"{calls.run} stopped at {blake2b(turn, digest_size=8).hexdigest()}"
        await self._native.append(
            _STOPPED, id, None, Native(FORMAT, calls.question, turn.decode(), run=calls.run)
        )
        await self._native.note_calls(calls.question, calls.run, None)

    async def keep_stopped(self, start: Start, id: str, turn: Turn) -> None:
        """Append the framework's messages of a stopped turn. Its question stays pending, for an answer."""
        if await self._native.is_pending(start.question):
            await self._append(_STOPPED, id, None, start, turn)
            if self.calls:
                await self._native.note_calls(start.question, self._id, None)

    async def _append(
        self, content: Any, id: str, answers: list[str] | None, start: Start, turn: Turn
    ) -> None:
        """Append a message with as much of the framework's messages as fits, so that no answer is lost."""
        whole_turn = Native(self._framework, start.question, turn.messages, run=self._id)
        # From the largest to the smallest: what to store, and what later turns then miss.
        choices: list[tuple[Native | None, str]] = [(whole_turn, "")]
        if turn.shortened is not None:
            shortened = Shortened(turn.shortened, len(self._whole), _checksum(self._whole))
            choices = [(replace(whole_turn, shortened=shortened), ""), (whole_turn, "its shortened history")]
        for native, lost in (*choices, (None, "its tool calls and files")):
            try:
                await self._native.append(content, id, answers, native)
            except InvalidArgumentError:  # too large; any other cause comes again with the last choice
                if native is None:
                    raise
                continue
            if lost:
                await self._running.warn(
                    f"the turn is too large for {self._native.what}, so later turns won't see {lost}."
                    " Keep large data elsewhere, and let tools return their addresses"
                )
            return


def _history_item(native: Native) -> HistoryItem:
    is_own_form = native.framework == FORMAT
    return msgspec.json.decode(native.messages, type=StoppedTurn) if is_own_form else native.messages


def _checksum(items: list[HistoryItem]) -> str:
    return blake2b(msgspec.msgpack.encode(items), digest_size=16).hexdigest()


def _plain(message: Message) -> PlainMessage | None:
    """Return a message's role and text; None: it has none, as a note or the result of a tool."""
    role = role_of(message.content)
    content = field_of(message.content, "content")
    if isinstance(message.content, str):
        role = "user"
        content = message.content
    if role not in ("user", "assistant", "system", "developer") or not content:
        return None
    text = content if isinstance(content, str) else json.dumps(content, default=str, ensure_ascii=False)
    return PlainMessage("system" if role == "developer" else role, text)
