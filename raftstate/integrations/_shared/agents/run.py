"""Makes the requests, tool calls and approvals of an agent's run calls of a job.

Their names come from the dialogue, so no deploy and no version of a framework changes them:

    chat question               where the turn begins in the chat
    model 2                     the model's second answer
    refund call_7               a tool's name, and the id of its call
    approve refund call_7       the wait for its approval
    chat answer                 the answer was appended

A run with a name, or within a step, has that before each of them.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from types import TracebackType
from typing import Any, Self, TypeVar

import msgspec
from msgspec.structs import replace

from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.integrations._shared.agents.chat import Chat, PlainMessage, Start
from raftstate.integrations._shared.agents.model_errors import is_passing, retry_after_s
from raftstate.models import AsyncConversation
from raftstate.models.base.steps.running import FINISH_S, idempotency_key, log
from raftstate.models.base.tuples import pack
from raftstate.models.conversation.drafts import Draft
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.run.calls import QUESTION_BYTES_MAX, Time
from raftstate.models.queue.run.escaping import Escaping
from raftstate.models.queue.run.raised import note_task
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stream.tokens import Tokens
from raftstate.models.queue.timeline.dialogue import (
    APPROVAL,
    SHOWN_CHARACTERS_MAX,
    ModelTurn,
    ToolCall,
    ToolResult,
)
from raftstate.models.queue.typed.context import AsyncJobContext

T = TypeVar("T")
Write = Callable[[str], Awaitable[None]]
"""Takes the next piece of a model's text."""

MODEL_RETRIES = 5
TIMED_OUT = "Nobody has approved this call in time."
"""The model gets this text when an approval times out."""
_SUSPEND_AFTER_S = 30
"""A wait for the model that is at least this long frees the worker."""
_QUESTIONS_AT_ONCE = 20
"""A job has at most 30 waits, and its own code may need some."""
_PART_CHARACTERS_MAX = 150
"""Limits each part of a name. Some providers put a signature of kilobytes into a call's id."""


class AgentRun:
    """One run of an agent, within `async with`. The arguments are those of `run_agent`.

    `framework`: marks its history in the chat.
    """

    def __init__(
        self,
        job: AsyncJobContext,
        framework: str,
        *,
        name: str = "",
        chat: AsyncConversation | None = None,
        approval_timeout: Time | None = None,
        model_retries: int = MODEL_RETRIES,
    ) -> None:
        if not isinstance(job, AsyncJobContext):
            raise InvalidArgumentError(
                f"job must be the context of an `async def` under @raftstate.job; got {job!r:.80}",
                field="job",
            )
        steps = job._job._steps
        self.job, self._job_run = job, job._job._run
        self.prefix = "".join(f"{_short(each)}: " for each in (steps._running.innermost(), name) if each)
        """The beginning of its calls' names."""
        self.id = blake2b(pack((*steps._running.identity, self.prefix)), digest_size=16).hexdigest()
        """Identifies the run, and is the same in each replay."""
        if any(f"{self.prefix}{each}" in steps._begun for each in ("chat question", "model 1")):
            raise job._misuse("this job has run an agent already; give each run a name= of its own", "name")
        self._model_job = job.with_options(
            retries=model_retries,
            retry_on=is_passing,
            wait=retry_after_s,
            timeout=steps.options.timeout_s,
            suspend_after=_SUSPEND_AFTER_S,
        )
        self._approval_timeout = approval_timeout
        self._like_this = partial(
            AgentRun, job, framework, approval_timeout=approval_timeout, model_retries=model_retries
        )
        self._chat = None if chat is None else Chat(job, chat, framework, self.id)
        self._start: Start | None = None
        self._draft: Draft | None = None
        self._text = ""
        """The text of the model's finished turns."""
        self._turns = 0
        self._steps: dict[tuple[str, str], str] = {}
        """The step of each call, by its tool and id."""
        self._uses: Counter[str] = Counter()
        self._open_tools: set[asyncio.Future[None]] = set()

    async def __aenter__(self) -> Self:
        note_task()  # a framework makes the calls in other tasks, which act for this one
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # The job's timeout and a hard cancel come as a CancelledError. So does a wait of another task.
        is_cut = isinstance(error, asyncio.CancelledError) and self._job_run.ending is None
        if self._draft is not None and (is_cut or isinstance(error, Exception | Escaping)):
            try:
                await self._draft.resume(self._text)
                await self._draft.cut_off()
            except RaftstateError as failed:
                log.warning("the draft of %s is not marked as cut off: %s", self.job._job._what, failed)

    def nested(self, call: ToolCall) -> AgentRun:
        """Return the run of an agent that answers a call. Its tools are siblings of this run's tools."""
        run = self._like_this(name=self.step_of(call))
        run._open_tools = self._open_tools
        return run

    # ---- the chat

    async def history(self, text: str, message_id: str | None) -> list[str | PlainMessage]:
        """Begin the turn in the chat, and return what came before; see `Chat.history`."""
        if self._chat is None:
            return []
        self._start = await self.job.step(f"{self.prefix}chat question", self._chat.begin, text, message_id)
        self._draft = Draft(self._chat.conversation, self._start.question)
        return await self._chat.history(self._start)

    async def finish(self, content: Any, messages: str) -> None:
        """End the turn in the chat. `content`: for the browser. `messages`: the framework's, as JSON."""
        if self._chat is not None and self._start is not None:
            await self.job.step(
                f"{self.prefix}chat answer", self._chat.finish, self._start, content, messages
            )

    # ---- the model and the tools

    async def model(self, request: Callable[[Write], Awaitable[ModelTurn]]) -> ModelTurn:
        """Ask the model in a step. `request` passes its text on as that comes, or only returns it."""
        number = self._turns + 1
        name = f"{self.prefix}model {number}"
        turn = await self._model_job.step(name, self._ask, name, number, request)
        self._turns = number
        self._text += _gap(self._text) + turn.text if turn.text else ""
        self._steps |= {(call.tool, call.id): call.step for call in turn.calls}
        return turn

    async def _ask(
        self, name: str, number: int, request: Callable[[Write], Awaitable[ModelTurn]]
    ) -> ModelTurn:
        draft, gap, has_written = self._draft, _gap(self._text), False

        async def add_to_draft(text: str) -> None:
            nonlocal gap
            if draft is not None:
                await draft.add(gap + text)
                gap = ""

        async def write(text: str) -> None:
            nonlocal has_written
            has_written |= bool(text)
            await tokens.add(text)

        tokens = Tokens(self.job._shared.writer, name, add_to_draft)
        await tokens.begin()
        try:
            if draft is not None:
                await draft.resume(self._text)
            turn = await request(write)
            if not has_written:
                await write(turn.text)
            await tokens.finish()
        finally:
            await tokens.abandon()
        # Some models begin the ids anew in each turn. And after `again` or a retry from a step, an answer to
        # an earlier call with this id may still come.
        suffixes = dict.fromkeys(self._steps, f" in turn {number}")
        if self._job_run.claim.record.generation or name in self._job_run.calls.steps.dropped_by:
            suffixes = {(it.tool, it.id): f" ({idempotency_key()[:8]})" for it in turn.calls}
        calls = (replace(it, step=self._name(it) + suffixes.get((it.tool, it.id), "")) for it in turn.calls)
        return replace(turn, calls=tuple(calls))

    def _name(self, call: ToolCall) -> str:
        return f"{self.prefix}{_short(call.tool)} {_short(call.id)}"

    def step_of(self, call: ToolCall) -> str:
        """Return the name of a call's step."""
        return self._steps.get((call.tool, call.id)) or self._name(call)

    def _numbered(self, name: str) -> str:
        self._uses[name] += 1
        return name if self._uses[name] == 1 else f"{name} #{self._uses[name]}"

    async def tool(self, call: ToolCall, function: Callable[[], Awaitable[ToolResult]]) -> ToolResult:
        """Call a tool in a step. If it fails, let its siblings finish first: frameworks would cancel them."""

        async def run() -> ToolResult:
            # A deploy may have removed an approval that was asked for already.
            wait, job_run = APPROVAL + name, self._job_run
            if not self._uses[wait] and await job_run.claim.stored(
                job_run.claim.keys.named(StepRow.WAIT, wait)
            ):
                error = FailedPreconditionError(
                    f"a person was asked about {name!r}, and may have said no, but this code does not ask."
                    f" Let it ask again. To run the call without that, retry the job with from_step={wait!r}"
                )
                raise self.job._shared.fail(error)  # a framework may pass an Exception to the model
            result = await function()
            return replace(result, text=result.text[:SHOWN_CHARACTERS_MAX])

        name, ended = self.step_of(call), asyncio.get_running_loop().create_future()
        self._open_tools.add(ended)
        try:
            try:
                return await self.job.step(self._numbered(name), run)
            finally:
                self._open_tools.remove(ended)
                ended.set_result(None)
        except (Exception, Escaping):
            self._uses[name] -= 1  # a hook may call it again, and a replay then finds the result at once
            if self._open_tools:
                await asyncio.wait(self._open_tools.copy(), timeout=FINISH_S)
            raise

    # ---- approvals

    async def approve(self, calls: Sequence[ToolCall]) -> list[bool | None]:
        """Ask a person about each call, and return the answers. None: no answer came in time."""
        return await ask_all([self._approve(each) for each in calls])

    def _approve(self, call: ToolCall) -> Callable[[], Awaitable[bool | None]]:
        # Each call has its own topic, so a second click or a late answer can't approve another call.
        name = self._numbered(APPROVAL + self.step_of(call))
        question = {"question": f"Allow {_short(call.tool)}?", "tool": _short(call.tool)}
        return lambda: self.job.receive(
            Topic(name, bool),
            question=question | {"arguments": shown(call.arguments)},
            timeout=self._approval_timeout,
            default=None,
        )


async def ask_all(questions: Sequence[Callable[[], Awaitable[T]]]) -> list[T]:
    """Wait for the answers to questions, as many at once as a job can."""
    answers: list[T] = []
    for at in range(0, len(questions), _QUESTIONS_AT_ONCE):
        answers += await asyncio.gather(*(ask() for ask in questions[at : at + _QUESTIONS_AT_ONCE]))
    return answers


def shown(text: str) -> Any:
    """Return JSON as plain data for a question. If it doesn't fit, return its beginning and a warning."""
    bytes_max = QUESTION_BYTES_MAX - 2_000
    with suppress(ValueError, OverflowError, RecursionError):
        if len(msgspec.msgpack.encode(data := json.loads(text))) <= bytes_max:
            return data
    raw = text.encode(errors="replace")
    if len(raw) <= bytes_max:
        return raw.decode()
    return f"{raw[:bytes_max].decode(errors='ignore')}… ({len(raw) - bytes_max:,} more bytes are not shown)"


def _gap(text: str) -> str:
    """Return the separator between this text and that of the next turn."""
    return "\n\n" if text and not text[-1].isspace() else ""


def _short(name: str) -> str:
    if len(name) <= _PART_CHARACTERS_MAX:
        return name
    return f"{name[: _PART_CHARACTERS_MAX - 20]}… {blake2b(name.encode(), digest_size=8).hexdigest()}"
