"""Lets durable runs of Pydantic AI's agents wait for answers from outside, such as approvals.

    await resolve_external_event(store, token, "approved")

A wait is three steps of the workflow. The first stores a secret for the token, and the second passes the
token to the `ask` callback. The third holds the answer: `resolve_external_event` writes its result from
outside. In a job, the answer is sent as a message instead.

A token is a JSON list in base64: `[workflow, wait, secret]` or `[queue, job id, wait, secret]`.
"""

from __future__ import annotations

import asyncio
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import blake2b
from secrets import token_hex
from typing import Any, Protocol

from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from pydantic_core import to_jsonable_python

import raftstate
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.agents.run import shown
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models import AsyncJob, AsyncQueue, AsyncWorkflowRun
from raftstate.models.base.records import now_ms
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.store import Store
from raftstate.models.codec import codec
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.workflow.expiry import owned_workflow
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import decode_step, encode_step, step_key

deferred_calls: ContextVar[dict[str, Any] | None] = ContextVar("raftstate_deferred_calls", default=None)
"""The `DeferredToolRequests` that the current task handles, by the name of the wait for their answer."""


async def resolve_external_event(store: raftstate.AsyncClient, token: str, payload: object) -> None:
    """End a run's wait with an answer. If it has ended already, nothing happens.

    Args:
        store: an asyncio client, as `raftstate.connect_async` returns it.
        token: what `ask` has received.
        payload: the answer. The run gets it as JSON.

    Raises:
        FailedPreconditionError: no workflow or job waits with this token, or it was deleted.
        InvalidArgumentError: the token is malformed.
    """
    await _answer(store, token, {"payload": to_jsonable_python(payload, by_alias=True)})


async def fail_external_event(store: raftstate.AsyncClient, token: str, reason: str) -> None:
    """End a run's wait without an answer: it raises Pydantic AI's `ExternalEventError` with the reason.

    Arguments and errors are those of `resolve_external_event`.
    """
    await _answer(store, token, {"error": reason})


async def _answer(client: raftstate.AsyncClient, token: str, outcome: dict[str, Any]) -> None:
    store = for_asyncio(client)
    try:
        *place, wait, secret = json.loads(urlsafe_b64decode(token))
        workflow = place[0]
        key = step_key(CheckpointRows(store, workflow), wait)
    except (IndexError, TypeError, ValueError) as error:
        raise InvalidArgumentError(
            f"this is no token of a waiting run: {token!r:.80}", field="token"
        ) from error
    if len(place) == 2:  # a queue and the id of a job
        await _answer_job(client.queue(place[0]), place[1], wait, secret, outcome)
        return
    row = await store.get(key)
    started = None if row is None else decode_step(row.value).value
    if row is None or not isinstance(started, dict) or started.get("secret") != secret:
        raise FailedPreconditionError(f"workflow {workflow!r} does not wait with this token, or not any more")
    still_waits = raftstate.where(key).mod_revision == row.mod_revision
    await _store_once(store, client.workflow(workflow), _answer_step(wait), outcome, still_waits)


async def _answer_job(queue: AsyncQueue, id: str, wait: str, secret: str, outcome: dict[str, Any]) -> None:
    job, rows = await queue.job(id), queue._rows
    row = None if job is None else await rows.store.get(rows.keys_of(job._record).named(StepRow.RESULT, wait))
    started = None if row is None else codec.decode(row.value)
    if job is None or not isinstance(started, dict) or started.get("secret") != secret:
        raise FailedPreconditionError(
            f"job {id!r:.80} of queue {queue.name!r} does not wait with this token, or not any more"
        )
    with suppress(FailedPreconditionError):  # the job has ended, and so has its wait
        await job.send(_topic(secret), outcome, id=_topic(secret))


def _topic(secret: str) -> str:
    """Return the wait's own topic. The secret is hashed, because job lists show topics."""
    return f"answer {blake2b(secret.encode(), digest_size=8).hexdigest()}"


def wait_name(name: str) -> str:
    """Return a name that is short enough for a job's wait. The scope of nested agents can be long."""
    return name if len(name) <= 500 else f"{name[:400]} {blake2b(name.encode(), digest_size=16).hexdigest()}"


async def _store_once(
    store: Store, workflow: Any, step: str, outcome: dict[str, Any], *compares: Any
) -> None:
    """Store the result of a step unless it has one."""
    store = owned_workflow(store, workflow.name, None)
    key = step_key(CheckpointRows(store, workflow.name), step)
    row = await encode_step(workflow.name, workflow._now(), StepResult(step, outcome, None))
    txn = store.txn().when(raftstate.where(key).missing(), *compares)
    await txn.then(raftstate.Put(key, row)).commit()


def _answer_step(wait: str) -> str:
    """Return the name of the step with the answer."""
    return f"{wait} answer"


class Journal(Protocol):
    """Names and runs the steps of agents."""

    def unique(self, name: str) -> str:
        """Return a name for a step that is the same when the code runs again."""

    async def record(self, name: str, body: Callable[[], Any]) -> Any:
        """Run a step with exactly this name."""


async def _ask(
    journal: Journal, place: list[str], wait: str, ask: Callable[[str], Awaitable[Any]], until: float | None
) -> tuple[dict[str, Any], Any]:
    """Make a token and pass it on, once. Return its secret with the deadline, and what `ask` has returned."""
    started = await journal.record(wait, lambda: {"secret": token_hex(16), "until": until})
    token = urlsafe_b64encode(json.dumps([*place, wait, started["secret"]]).encode()).decode()
    return started, await journal.record(f"{wait} asked", partial(ask, token))


def _timeout_outcome(timeout: timedelta | None) -> dict[str, Any]:
    return {"error": f"No resolution arrived within {timeout}."}


def _payload(outcome: dict[str, Any]) -> Any:
    if "error" in outcome:
        raise ExternalEventError(outcome["error"])
    return outcome["payload"]


class JobWaiter(ExternalEventWaiter):
    """Waits for an answer in a job, which meanwhile holds no worker. `agent`: the name of the agent."""

    def __init__(self, journal: Journal, agent: str, job: AsyncJob) -> None:
        self._journal = journal
        self._agent = agent
        self._job = job

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        """See `ExternalEventWaiter.wait`."""
        job, wait = self._job, self._journal.unique(f"{self._agent}__external_event.{name}")
        until = None if timeout is None else now_ms() / 1_000 + timeout.total_seconds()
        started, answer = await _ask(self._journal, [job.queue, job.id], wait, ask, until)
        if answer is not None:
            return answer
        requests = (deferred_calls.get() or {}).pop(name, None)
        message = await job._receive(
            wait_name(_answer_step(wait)),
            _topic(started["secret"]),
            None if started["until"] is None else datetime.fromtimestamp(started["until"], UTC),
            *_question(requests),
        )
        outcome = codec.decode(message) if isinstance(message, bytes) else _timeout_outcome(timeout)
        if isinstance(outcome, bool) and requests is not None:
            return {"approvals": {call.tool_call_id: outcome for call in requests.approvals}}
        return _payload(outcome)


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


class Waiter(ExternalEventWaiter):
    """Waits for an answer in a workflow, whose worker keeps its claim. `agent`: the name of the agent."""

    def __init__(self, journal: Journal, agent: str, run: AsyncWorkflowRun) -> None:
        self._journal = journal
        self._agent = agent
        self._run = run

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        """See `ExternalEventWaiter.wait`."""
        journal, run = self._journal, self._run
        wait = journal.unique(f"{self._agent}__external_event.{name}")
        until = None if timeout is None else run._now().timestamp() + timeout.total_seconds()
        started, answer = await _ask(journal, [run.name], wait, ask, until)
        if answer is not None:
            return answer
        left_s = None if started["until"] is None else started["until"] - run._now().timestamp()
        limit = asyncio.timeout(left_s)
        try:
            async with limit:
                await self._until_answered(wait)
        except TimeoutError:
            if not limit.expired():
                raise  # a timeout of the store, not of the wait
            await _store_once(run._store, run, _answer_step(wait), _timeout_outcome(timeout))
        return _payload(await journal.record(_answer_step(wait), self._raise_lost))

    async def _until_answered(self, wait: str) -> None:
        store = self._run._store
        key = step_key(CheckpointRows(store, self._run.name), _answer_step(wait))
        async with store.watch(prefix=key) as watch:
            if await store.get(key) is None:
                async for event in watch:
                    if event.key == key:
                        return

    def _raise_lost(self) -> None:
        """Raise `ConflictError`. This runs only if the stored answer is gone: the workflow was deleted."""
        raise self._run._claim.lost()
