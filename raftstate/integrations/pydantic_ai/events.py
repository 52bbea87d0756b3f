"""Lets durable runs of Pydantic AI's agents wait for answers from outside, such as approvals.

    await resolve_external_event(store, token, "approved")

A wait is three steps of the workflow. The first makes the token, and the second passes it on. Whoever has the
token stores the result of the third: the answer.
"""

from __future__ import annotations

import asyncio
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from secrets import token_hex
from typing import Any, Protocol

from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from pydantic_core import to_jsonable_python

import raftstate
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models import AsyncWorkflowRun
from raftstate.models.base.steps.runner import Kept
from raftstate.models.base.store import Store
from raftstate.models.workflow.expiry import owned_workflow
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import decode_step, encode_step, step_key


async def resolve_external_event(store: raftstate.AsyncClient, token: str, payload: object) -> None:
    """End a run's wait with an answer. If it has ended already, nothing happens.

    Args:
        store: an asyncio client, as `raftstate.connect_async` returns it.
        token: what `ask` has received.
        payload: the answer. The run gets it as JSON.

    Raises:
        FailedPreconditionError: no workflow waits with this token, or it was deleted.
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
        workflow, wait, secret = json.loads(urlsafe_b64decode(token))
        key = step_key(CheckpointRows(store, workflow), wait)
    except (TypeError, ValueError) as error:
        raise InvalidArgumentError(
            f"this is no token of a waiting run: {token!r:.80}", field="token"
        ) from error
    row = await store.get(key)
    begun = None if row is None else decode_step(row.value).value
    if row is None or not isinstance(begun, dict) or begun.get("secret") != secret:
        raise FailedPreconditionError(f"workflow {workflow!r} does not wait with this token, or not any more")
    still_waits = raftstate.where(key).mod_revision == row.mod_revision
    await _store_once(store, client.workflow(workflow), _answered(wait), outcome, still_waits)


async def _store_once(
    store: Store, workflow: Any, step: str, outcome: dict[str, Any], *compares: Any
) -> None:
    """Store the result of a step unless it has one."""
    store = owned_workflow(store, workflow.name, None)
    key = step_key(CheckpointRows(store, workflow.name), step)
    row = await encode_step(workflow.name, workflow._now(), Kept(step, outcome, None))
    txn = store.txn().when(raftstate.where(key).missing(), *compares)
    await txn.then(raftstate.Put(key, row)).commit()


def _answered(wait: str) -> str:
    """Return the name of the step with the answer."""
    return f"{wait} answer"


class Journal(Protocol):
    """Names and runs the steps of agents."""

    run: AsyncWorkflowRun

    def unique(self, name: str) -> str:
        """Return a name for a step that is the same when the code runs again."""

    async def record(self, name: str, body: Callable[[], Any]) -> Any:
        """Run a step with exactly this name."""


class Waiter(ExternalEventWaiter):
    """Waits for an answer in a workflow. Meanwhile the worker keeps its claim.

    Args:
        journal: of the workflow.
        agent: the name of the agent.
    """

    def __init__(self, journal: Journal, agent: str) -> None:
        self._journal = journal
        self._agent = agent

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        """See `ExternalEventWaiter.wait`."""
        journal, run = self._journal, self._journal.run
        wait = journal.unique(f"{self._agent}__external_event.{name}")

        def begin() -> dict[str, Any]:
            until = None if timeout is None else run._now().timestamp() + timeout.total_seconds()
            return {"secret": token_hex(16), "until": until}

        begun = await journal.record(wait, begin)
        token = urlsafe_b64encode(json.dumps([run.name, wait, begun["secret"]]).encode()).decode()
        answer = await journal.record(f"{wait} asked", partial(ask, token))
        if answer is not None:
            return answer
        left_s = None if begun["until"] is None else begun["until"] - run._now().timestamp()
        try:
            async with asyncio.timeout(left_s):
                await self._until_answered(wait)
        except TimeoutError:
            late = {"error": f"No resolution arrived within {timeout}."}
            await _store_once(run._store, run, _answered(wait), late)
        outcome = await journal.record(_answered(wait), self._lost)
        if "error" in outcome:
            raise ExternalEventError(outcome["error"])
        return outcome["payload"]

    async def _until_answered(self, wait: str) -> None:
        store = self._journal.run._store
        key = step_key(CheckpointRows(store, self._journal.run.name), _answered(wait))
        async with store.watch(prefix=key) as watch:
            if await store.get(key) is None:
                async for event in watch:
                    if event.key == key:
                        return

    def _lost(self) -> None:
        """Raise `ConflictError`: the answer was there, so somebody has deleted the workflow."""
        raise self._journal.run._claim.lost()
