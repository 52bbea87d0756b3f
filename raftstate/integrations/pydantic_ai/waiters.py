"""Lets a durable run of Pydantic AI wait for an external event. `events` has the side that answers.

A wait is three calls:

    NAME           a step that stores the token's secret, and the deadline
    NAME asked     a step that passes the token to the program's `ask`
    NAME answer    in a workflow, a step whose result is written from outside; in a job, a `receive`
"""

from __future__ import annotations

import asyncio
import json
from abc import abstractmethod
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import blake2b
from secrets import token_hex
from typing import Any, NamedTuple, Protocol, cast

from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from typing_extensions import override

from raftstate.errors import InvalidArgumentError
from raftstate.integrations._shared.agents.run import shown
from raftstate.models import AsyncJob, AsyncWorkflowRun
from raftstate.models.base.records import now_ms
from raftstate.models.interface.outside_answers import WorkflowStep, raise_claim_lost, receive_answer
from raftstate.models.interface.steps import now_s

deferred_calls: ContextVar[dict[str, Any] | None] = ContextVar("raftstate_deferred_calls", default=None)
"""The `DeferredToolRequests` that the current task handles, by the name of the wait for their answer."""

Answer = dict[str, Any]
"""Either {"payload": the value} or {"error": the reason}."""


class Token(NamedTuple):
    """Names a wait, and allows its holder to answer it.

    Attributes:
        address: a workflow's name, or a job's queue and id.
        wait: the name of the wait's first step, whose result has the secret.
        secret: random text.
    """

    address: tuple[str, ...]
    wait: str
    secret: str

    @classmethod
    def parse(cls, text: str) -> Token:
        """Return the token that `encode` has written. Raises InvalidArgumentError."""
        with suppress(TypeError, ValueError):
            match json.loads(urlsafe_b64decode(text)):
                case [str(workflow), str(wait), str(secret)]:
                    return cls((workflow,), wait, secret)
                case [str(queue), str(id), str(wait), str(secret)]:
                    return cls((queue, id), wait, secret)
        raise InvalidArgumentError(f"this is no token of a waiting run: {text!r:.80}", field="token")

    def encode(self) -> str:
        """Return it as a JSON list in base64."""
        return urlsafe_b64encode(json.dumps([*self.address, self.wait, self.secret]).encode()).decode()

    def fits(self, first_result: object) -> bool:
        """Return whether the result of the wait's first step has this token's secret."""
        return isinstance(first_result, dict) and first_result.get("secret") == self.secret

    @property
    def answer_name(self) -> str:
        """The name of the workflow's step, or of the job's `receive`, that gets the answer."""
        return f"{self.wait} answer"

    @property
    def topic(self) -> str:
        """The topic of a job's answer. The secret is hashed, because job lists show topics."""
        return f"answer {blake2b(self.secret.encode(), digest_size=8).hexdigest()}"


class Journal(Protocol):
    """Names and runs the steps of agents."""

    def unique(self, name: str) -> str:
        """Return a name for a step that is the same when the code runs again."""

    async def record(self, name: str, body: Callable[[], Any]) -> Any:
        """Run a step with exactly this name."""


class _Wait(NamedTuple):
    """An open wait. `name`: the framework's. `until_s`: its deadline in seconds since 1970, or None."""

    name: str
    token: Token
    until_s: float | None
    timeout_answer: Answer


class _Waiter(ExternalEventWaiter):
    """What jobs and workflows share. `agent`: the agent's name. `address`: see `Token`."""

    def __init__(self, journal: Journal, agent: str, address: tuple[str, ...]) -> None:
        self._journal = journal
        self._agent = agent
        self._address = address

    @override
    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        step = self._journal.unique(f"{self._agent}__external_event.{name}")
        until_s = None if timeout is None else self._now_s() + timeout.total_seconds()
        stored = await self._journal.record(step, lambda: {"secret": token_hex(16), "until": until_s})
        token = Token(self._address, step, stored["secret"])

        immediate_answer = await self._journal.record(f"{step} asked", partial(ask, token.encode()))
        if immediate_answer is not None:
            return immediate_answer

        timeout_answer = {"error": f"No resolution arrived within {timeout}."}
        answer = await self._wait_for_answer(_Wait(name, token, stored["until"], timeout_answer))
        if "error" in answer:
            raise ExternalEventError(answer["error"])
        return answer["payload"]

    @abstractmethod
    def _now_s(self) -> float: ...

    @abstractmethod
    async def _wait_for_answer(self, wait: _Wait) -> Answer: ...


class JobWaiter(_Waiter):
    """Waits in a job, which meanwhile holds no worker."""

    def __init__(self, journal: Journal, agent: str, job: AsyncJob) -> None:
        super().__init__(journal, agent, (job.queue, job.id))
        self._job = job

    def _now_s(self) -> float:
        return now_ms() / 1_000

    async def _wait_for_answer(self, wait: _Wait) -> Answer:
        requests = (deferred_calls.get() or {}).pop(wait.name, None)
        question, schema = _question(requests)
        deadline = None if wait.until_s is None else datetime.fromtimestamp(wait.until_s, UTC)
        name = wait_name(wait.token.answer_name)
        answer = await receive_answer(
            self._job, name, wait.token.topic, deadline, question, schema, default=wait.timeout_answer
        )
        if isinstance(answer, bool) and requests is not None:  # a person's yes or no, for all calls
            return {"payload": {"approvals": {call.tool_call_id: answer for call in requests.approvals}}}
        return cast(Answer, answer)


def wait_name(name: str) -> str:
    """Return a name that is short enough for a job's wait. The scope of nested agents can be long."""
    return name if len(name) <= 500 else f"{name[:400]} {blake2b(name.encode(), digest_size=16).hexdigest()}"


def _question(requests: Any) -> tuple[object, str]:
    """Return the question for some deferred calls, and the schema of its answer."""
    if requests is None or not requests.approvals:
        return None, ""
    calls = [
        {"tool": call.tool_name, "arguments": requests.validated_args.get(call.tool_call_id, call.args)}
        for call in requests.approvals
    ]
    tools = ", ".join(dict.fromkeys(call["tool"] for call in calls))
    question = {"question": f"Allow {tools:.300}?", "calls": shown(json.dumps(calls))}
    # Yes or no can't give the results of external calls.
    return question, '{"type":"object","required":["payload"]}' if requests.calls else '{"type":"boolean"}'


class Waiter(_Waiter):
    """Waits in a workflow, whose worker keeps its claim."""

    def __init__(self, journal: Journal, agent: str, run: AsyncWorkflowRun) -> None:
        super().__init__(journal, agent, (run.name,))
        self._run = run

    def _now_s(self) -> float:
        return now_s(self._run)

    async def _wait_for_answer(self, wait: _Wait) -> Answer:
        limit = asyncio.timeout(None if wait.until_s is None else wait.until_s - self._now_s())
        try:
            async with limit:
                await self._until_answered(wait.token)
        except TimeoutError:
            if not limit.expired():
                raise  # a timeout of the store, not of the wait
            await WorkflowStep(self._run, wait.token.answer_name).store_once(wait.timeout_answer)
        return cast(Answer, await self._journal.record(wait.token.answer_name, self._raise_lost))

    async def _until_answered(self, token: Token) -> None:
        await WorkflowStep(self._run, token.answer_name).until_stored()

    def _raise_lost(self) -> None:
        """Raise `ConflictError`. This runs only if the stored answer is gone: the workflow was deleted."""
        raise_claim_lost(self._run)
