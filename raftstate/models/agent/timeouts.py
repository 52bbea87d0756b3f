"""Fires the timeouts of all agents that are due. An agent also fires its own when somebody uses it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import cast

from raftstate._util.logs import hiding_logger
from raftstate.errors import (
    ConfigError,
    ConflictError,
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    PermissionDeniedError,
    RaftstateError,
)
from raftstate.models.agent.agent import AsyncAgent
from raftstate.models.agent.rows import TIMEOUT, AgentRows
from raftstate.models.base import records
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.middleware import send
from raftstate.models.base.names import map_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.protocol.operations import Delete

log = hiding_logger("raftstate.models.agents")

LOOK_S = 10.0
"""How often a worker looks for new timeouts. It fires those that it has seen on time, unless another one
is refused.
"""
_PAUSE_S_MIN = 0.05


async def fire_timeouts(store: Store, timeout: Timeout) -> None:
    """Send each agent whose timeout is due its event. Any number of programs may do this at once.

    If the client lacks a right or a key for some timeouts, this fires the others, and then raises the error.
    """
    rows, refusals = AgentRows(store), list[RaftstateError]()

    async def fire(row: Row) -> None:
        _, due_ms, id = rows.elements(row.key)
        key = rows.key("record", id)
        try:
            stored = await store.get(key, timeout=timeout)
            record = None if stored is None else rows.decode(stored.value, stored.mod_revision)
            if record is not None and record.timeout_ms == due_ms:
                await AsyncAgent(store, record.id)._find(timeout)
            else:  # an earlier release has changed the agent, and doesn't know this list
                await send(store, Change((unmoved(key, stored),), (Delete(row.key),)), timeout)
        except (ConflictError, DataLossError, FailedPreconditionError, InvalidArgumentError) as error:
            log.warning("the timeout of agent %r can't fire: %s", id, error)
        except (PermissionDeniedError, ConfigError) as error:  # it may concern only this agent, or its job
            refusals.append(error)

    end = rows.key(TIMEOUT, records.now_ms() + 1)
    due = scan(store, rows.key(TIMEOUT), end, keys_only=True, timeout=timeout)  # values need the owners' keys
    async for _ in map_in_batches(due, fire):
        pass
    if refusals:
        raise refusals[0]


async def after_timeouts(
    store: Store, listed: AsyncIterator[AsyncAgent], timeout: Timeout
) -> AsyncIterator[AsyncAgent]:
    """Yield the agents of a list, once the timeouts that are due have fired."""
    if not store.is_one_commit:  # other agents have no place in that commit
        with suppress(PermissionDeniedError, ConfigError):
            await fire_timeouts(store, timeout)
    async for agent in listed:
        yield agent


async def keep_firing(store: Store) -> None:
    """Fire timeouts as they become due. This ends if the client may not read agents."""
    while True:
        try:
            left_s = await _fire_until_next(store)
        except PermissionDeniedError:  # a worker's role often has only its queue
            return
        except RaftstateError as error:  # no agent may end a worker
            log.debug("timeouts are not fired now: %s", error)
            left_s = LOOK_S
        await asyncio.sleep(min(LOOK_S, max(_PAUSE_S_MIN, left_s)))


async def _fire_until_next(store: Store) -> float:
    """Fire the timeouts that are due, and return the seconds until the next one."""
    rows, now_ms = AgentRows(store), records.now_ms()
    first = await _first_ms(store, rows, 0)
    if first is not None and first <= now_ms:
        try:
            await fire_timeouts(store, None)
        except (PermissionDeniedError, ConfigError) as error:
            log.warning("this worker can't fire the timeout of an agent: %s", error)
            return LOOK_S  # each pass retries the refused timeout, so keep the passes apart
        first = await _first_ms(store, rows, now_ms + 1)
    return LOOK_S if first is None else (first - records.now_ms()) / 1_000


async def _first_ms(store: Store, rows: AgentRows, from_ms: int) -> int | None:
    start, end = rows.key(TIMEOUT, from_ms), rows.span(TIMEOUT)[1]
    page = await store.range(start, end, limit=1, keys_only=True, skip_count=True)
    return cast(int, rows.elements(page.kvs[0].key)[1]) if page.kvs else None
