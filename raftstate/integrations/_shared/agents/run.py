"""Turns an agent's requests and tool calls into steps of a job, and its approvals into waits.

Their names come from the dialogue, so no deploy and no version of a framework changes them:

    chat question               where the turn begins in the chat
    model 2                     the model's second answer
    refund call_7               a tool's name, and the id of its call
    approve refund call_7       the wait for its approval
    chat answer                 the answer was appended

If a run has a name, or runs within a step, that name is a prefix of each of them.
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
from typing import Any, Literal, Self, TypeVar

import msgspec
from msgspec.structs import replace

from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.integrations._shared.agents.calls import NO_RESULT, MadeCall
from raftstate.integrations._shared.agents.chat import Chat, HistoryItem, Start, Turn
from raftstate.integrations._shared.agents.model_errors import is_passing, retry_after_s
from raftstate.integrations._shared.agents.servers import NoEndMarkError, Server, needs_plain_request
from raftstate.models import AsyncConversation
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.steps.running import FINISH_S, log, step_key
from raftstate.models.conversation.drafts import Draft
from raftstate.models.interface.running_job import RunningJob, misuse
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.run.calls import QUESTION_BYTES_MAX, Time
from raftstate.models.queue.run.escaping import Escaping
from raftstate.models.queue.run.raised import note_task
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
Request = Callable[[Write | None], Awaitable[ModelTurn]]
"""Sends a request to a model. With a `Write`, it asks for a stream, and passes the text on as it comes."""
History = Literal["chat", "framework"]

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
        history: History = "chat",
        approval_timeout: Time | None = None,
        model_retries: int = MODEL_RETRIES,
    ) -> None:
        if not isinstance(job, AsyncJobContext):
            raise InvalidArgumentError(
                f"job must be the context of an `async def` under @raftstate.job; got {job!r:.80}",
                field="job",
            )
        self.job = job
        self.running = RunningJob(job)
        self.prefix = "".join(f"{_short(each)}: " for each in (self.running.current_step, name) if each)
        """The beginning of its calls' names."""
        self.id = self.running.stable_id(self.prefix)
        """Identifies the run, and is the same in each replay."""
        if any(self.running.has_begun(self.prefix + each) for each in ("chat question", "model 1")):
            raise misuse(job, "this job has run an agent already; give each run a name= of its own", "name")
        if history not in ("chat", "framework") or (history == "framework" and chat is None):
            expected = 'history must be "chat", or "framework" together with a chat='
            raise misuse(job, f"{expected}; got {history!r:.80}", "history")
        self._model_job = job.with_options(
            retries=model_retries,
            retry_on=is_passing,
            wait=retry_after_s,
            timeout=self.running.step_timeout_s,
            keep_errors=(),
            suspend_after=_SUSPEND_AFTER_S,
        )
        self._approval_timeout = approval_timeout
        self._like_this = partial(
            AgentRun, job, framework, approval_timeout=approval_timeout, model_retries=model_retries
        )
        self._chat = None if chat is None else Chat(job, chat, framework, self.id, history == "framework")
        self._start: Start | None = None
        self._draft: Draft | None = None
        self._text = ""
        """The text of the model's finished turns."""
        self.turns = 0
        """How many answers the model has given."""
        self._steps: dict[tuple[str, str], str] = {}
        """The step of each call, by its tool and id."""
        self._uses: Counter[str] = Counter()
        self._open_tools: set[asyncio.Future[None]] = set()
        self._calls: tuple[ToolCall, ...] = ()
        """The calls in the model's last answer."""
        self._ended_calls = 0
        self.turn_so_far: Callable[[], Turn] | None = None
        """Returns the framework's messages, for a run that stops. None: the chat keeps only the calls."""
        self._prompt = ""
        self.on_call = self._keep_call
        """Gets each tool call. A nested run's go into the chat of the outer one."""
        self.stdio_servers: set[str] = set()
        """The names of the MCP servers that are child processes."""
        self._warned_servers: set[str] = set()

    async def __aenter__(self) -> Self:
        note_task()  # a framework makes the calls in other tasks, which act for this one
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # The job's timeout and a hard cancel come as a CancelledError. So does a wait of another task.
        is_cut = isinstance(error, asyncio.CancelledError) and not self.running.is_suspending
        if self._draft is not None and (is_cut or isinstance(error, Exception | Escaping)):
            try:
                await self._keep_stopped_turn()
                await self._draft.resume(self._text)
                await self._draft.cut_off()
            except RaftstateError as failed:
                log.warning("the chat doesn't show that %s has stopped: %s", self.running.what, failed)

    def nested(self, call: ToolCall) -> AgentRun:
        """Return the run of an agent that answers a call. Its tools are siblings of this run's tools."""
        run = self._like_this(name=self.step_of(call))
        run._open_tools = self._open_tools
        run.on_call = self.on_call
        run.stdio_servers = self.stdio_servers
        return run

    # ---- the chat

    async def history(self, text: str, message_id: str | None) -> list[HistoryItem]:
        """Begin the turn in the chat, and return what came before; see `Chat.history`."""
        if self._chat is None:
            return []
        self._prompt = text
        self._start = await self.job.step(f"{self.prefix}chat question", self._chat.begin, text, message_id)
        self._draft = Draft(self._chat.conversation, self._start.question)
        return await self._chat.history(self._start)

    async def finish(self, content: Any, turn: Turn) -> None:
        """End the turn in the chat. `content`: for the browser."""
        if self._chat is not None and self._start is not None:
            await self.job.step(f"{self.prefix}chat answer", self._chat.finish, self._start, content, turn)

    def withdraw_text(self) -> None:
        """Leave no text in the draft when the run fails, because readers should not see it."""
        self._text = ""

    async def _keep_stopped_turn(self) -> None:
        # This must not be a step. A job stores an error if a step follows it, so each retry would fail alike.
        if self._chat is None or self._start is None:
            return
        turn = self.turn_so_far() if self.turn_so_far and self.turns else None
        # A framework may drop all calls of an answer if one of them has not ended.
        if turn is not None and all(each.id in turn.messages for each in self._chat.calls.values()):
            id = f"{self.id} stopped after {self.turns + self._ended_calls}"
            await self._chat.keep_stopped(self._start, id, turn)
        else:
            await self._chat.keep_calls(self._start, self._prompt)

    async def _note_call(self, call: ToolCall, result: str, *, is_new: bool = True) -> None:
        """Add a call to those that a stopped turn leaves in the chat. `is_new`: no earlier run has."""
        asked = next((it for it in self._calls if (it.tool, it.id) == (call.tool, call.id)), call)
        made = MadeCall.of(call.tool, call.id, asked.arguments, result)
        await self.on_call(self.step_of(call), made, is_new)

    async def _keep_call(self, step: str, call: MadeCall, is_new: bool) -> None:
        if self._chat is not None and self._start is not None:
            self._chat.calls[step] = call
            if is_new:
                await self._chat.note_calls(self._start, self._prompt)

    # ---- the model and the tools

    async def model(self, request: Request, server: Server | None) -> ModelTurn:
        """Ask the model in a step. `server`: the one to ask for a stream; None: ask for none."""
        await self.require_approved_calls()
        number = self.turns + 1
        name = f"{self.prefix}model {number}"
        turn = await self._model_job.step(name, self._ask, name, number, request, server)
        self.turns = number
        self._calls = turn.calls
        self._text += _gap(self._text) + turn.text if turn.text else ""
        self._steps |= {(call.tool, call.id): call.step for call in turn.calls}
        return turn

    async def _ask(self, name: str, number: int, request: Request, server: Server | None) -> ModelTurn:
        turn = None
        if server is not None and server.takes_stream():
            turn = await self._try_stream(name, request, server)
        turn = turn or await self._show(name, request, is_streamed=False)
        # Some models begin the ids anew in each turn. And after `again` or a retry from a step, an answer to
        # an earlier call with this id may still come.
        suffixes = dict.fromkeys(self._steps, f" in turn {number}")
        if self.running.is_repeated(name):
            suffixes = {(it.tool, it.id): f" ({step_key()[:8]})" for it in turn.calls}
        calls = (
            replace(it, step=self.name_of(it.tool, it.id) + suffixes.get((it.tool, it.id), ""))
            for it in turn.calls
        )
        return replace(turn, calls=tuple(calls))

    async def _try_stream(self, name: str, request: Request, server: Server) -> ModelTurn | None:
        """Return a streamed answer. None: the request must be sent again without a stream."""
        try:
            turn = await self._show(name, request, is_streamed=True)
        except Exception as error:
            if not needs_plain_request(error):
                raise
            server.note_failed_stream()
            why = "has ended without an end mark" if isinstance(error, NoEndMarkError) else "was refused"
            await self.running.warn(
                f"the stream of {name!r} {why}, so {server.name!r} is asked again without one"
            )
            return None
        server.note_whole_stream()
        return turn

    async def _show(self, name: str, request: Request, is_streamed: bool) -> ModelTurn:
        """Send a request. Its text replaces that of earlier ones, in the job's stream and in the draft."""
        draft = self._draft
        gap = _gap(self._text)
        has_written = False

        async def add_to_draft(text: str) -> None:
            nonlocal gap
            if draft is not None:
                await draft.add(gap + text)
                gap = ""

        async def write(text: str) -> None:
            nonlocal has_written
            has_written |= bool(text)
            await tokens.add(text)

        tokens = self.running.tokens(name, add_to_draft)
        await tokens.begin()
        try:
            if draft is not None:
                await draft.resume(self._text)
            turn = await request(write if is_streamed else None)
            if not has_written:
                await write(turn.text)
            await tokens.finish()
        finally:
            await tokens.abandon()
        return turn

    def name_of(self, tool: str, id: str) -> str:
        """Return the usual name of a step for a tool and the id of its call."""
        return f"{self.prefix}{_short(tool)} {_short(id)}"

    def step_of(self, call: ToolCall) -> str:
        """Return the name of a call's step."""
        return self._steps.get((call.tool, call.id)) or self.name_of(call.tool, call.id)

    def numbered(self, name: str) -> str:
        """Return a name for the next call. From its second use on, a name gets a number."""
        self._uses[name] += 1
        return name if self._uses[name] == 1 else f"{name} #{self._uses[name]}"

    async def tool(self, call: ToolCall, function: Callable[[], Awaitable[ToolResult]]) -> ToolResult:
        """Call a tool in a step. If it fails, let its siblings finish first: frameworks would cancel them."""
        has_run = False

        async def run() -> ToolResult:
            nonlocal has_run
            # A deploy may have removed an approval that was asked for already.
            wait = APPROVAL + name
            if not self._uses[wait] and await self.running.has_waited(wait):
                error = FailedPreconditionError(
                    f"a person was asked about {name!r}, and may have said no, but this code does not ask."
                    f" Let it ask again. To run the call without that, retry the job with from_step={wait!r}"
                )
                raise self.running.fail(error)  # a framework may pass an Exception to the model
            await self._note_call(call, NO_RESULT)
            result = await function()
            has_run = True
            return replace(result, text=result.text[:SHOWN_CHARACTERS_MAX])

        name = self.step_of(call)
        ended = asyncio.get_running_loop().create_future()
        self._open_tools.add(ended)
        try:
            try:
                result = await self.job.step(self.numbered(name), run)
                # Only now, because a cancel must not come between the tool and its stored result.
                await self._note_call(call, result.text, is_new=has_run)
            finally:
                self._open_tools.remove(ended)
                ended.set_result(None)
        except (Exception, Escaping):
            self._uses[name] -= 1  # a hook may call it again, and a replay then finds the result at once
            if self._open_tools:
                await asyncio.wait(self._open_tools.copy(), timeout=FINISH_S)
            raise
        self._ended_calls += 1
        return result

    # ---- approvals

    async def approve(self, calls: Sequence[ToolCall]) -> list[bool | None]:
        """Ask a person about each call, and return the answers. None: no answer came in time."""
        questions = [self._approve(each) for each in calls]
        if calls:
            await self._warn_of_stdio_servers(calls[0])
        return await ask_all(questions)

    async def _warn_of_stdio_servers(self, call: ToolCall) -> None:
        """Warn once of each server, before the approval of a call is asked for the first time."""
        names = ", ".join(map(repr, sorted(self.stdio_servers - self._warned_servers)))
        self._warned_servers |= self.stdio_servers
        if names and not await self.running.has_waited(APPROVAL + self.step_of(call)):
            await self.running.warn(
                f"the MCP server {names} runs over stdio, so it may be restarted during this approval,"
                " and lose its state. If its tools need that state, run it as a service over HTTP"
            )

    async def require_approved_calls(self) -> None:
        """Fail if a person has approved a call of the last answer, and this replay has left it out.

        The framework would tell the model of an unknown tool, and the job would end as done.
        """
        for call in self._calls:
            wait = APPROVAL + call.step
            is_made = self._uses[wait] or self._uses[call.step]
            if is_made or not await self.running.has_waited(wait):
                continue
            if await self.running.has_result(f"{self.prefix}model {self.turns + 1}"):
                return  # an earlier run has gone on from here
            if await self._approve(call)():
                error = FailedPreconditionError(
                    f"a person has approved {call.step!r}, but this replay has not made the call. Either a"
                    " deploy has removed the tool, or it depends on a tool's change to `deps` or `context`,"
                    " which a replay doesn't repeat. Offer the tool again, and retry the job"
                )
                raise self.running.fail(error)

    def _approve(self, call: ToolCall) -> Callable[[], Awaitable[bool | None]]:
        # Each call has its own topic, so a second click or a late answer can't approve another call.
        name = self.numbered(APPROVAL + self.step_of(call))
        question = {"question": f"Allow {_short(call.tool)}?", "tool": _short(call.tool)}
        return lambda: self.job.receive(
            Topic(name, bool),
            question=question | {"arguments": shown(call.arguments)},
            timeout=self._approval_timeout,
            default=None,
        )


async def ask_all(questions: Sequence[Callable[[], Awaitable[T]]]) -> list[T]:
    """Wait for the answers to questions, as many at once as a job can."""
    return await gather_in_batches(lambda ask: ask(), questions, _QUESTIONS_AT_ONCE)


def shown(text: str) -> Any:
    """Return JSON as plain data for a question. If it doesn't fit, return its beginning and a warning."""
    bytes_max = QUESTION_BYTES_MAX - 2_000
    with suppress(ValueError, OverflowError, RecursionError):
        data = json.loads(text)
        if len(msgspec.msgpack.encode(data)) <= bytes_max:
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
