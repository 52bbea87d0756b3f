"""Finds the position in an agent's history to which `back` leads."""

from __future__ import annotations

from contextlib import aclosing

from raftstate.errors import NotFoundError, OutOfRangeError
from raftstate.models.agent.rows import AgentRecord, Noted, noted_in
from raftstate.models.agent.rules import first_state
from raftstate.models.base.log.log import Log
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.store import Timeout

_BEGINNING = Noted("", previous=-1)


async def find_undo_target(
    record: AgentRecord, log: Log, head: LogHead | None, to: int | str | None, timeout: Timeout
) -> Noted:
    """Return the entry whose state and data the agent is to have again; see `AsyncAgent.back`.

    Raises NotFoundError if there is none.
    """
    what = f"agent {record.id!r}"

    async def entry_at(position: int) -> Noted:
        if position == 0:
            return _BEGINNING
        if head is None or position > head.length:
            raise NotFoundError(f"the history of {what} has no position {position}", field="to")
        [entry] = await log.read(head, position, position, timeout)
        noted = noted_in(entry)
        if noted.error is not None:
            raise OutOfRangeError(f"{what} refused the event at position {position}", field="to")
        return noted

    if not isinstance(to, str):
        position = (await entry_at(record.position)).previous if to is None else to
        if position < 0:
            raise OutOfRangeError(f"{what} is at its beginning, so there is nothing to undo", field="to")
        return await entry_at(position)
    async with aclosing(log.backwards(head, timeout=timeout)) as entries:
        async for entry in entries:
            noted = noted_in(entry)
            if entry.position < record.position and noted.error is None and state_in(record, noted) == to:
                return noted
    if to != first_state(record.table):
        raise NotFoundError(f"{what} was never in state {to!r:.80} before", field="to")
    return _BEGINNING


def state_in(record: AgentRecord, noted: Noted) -> str:
    """Return the state after an entry, also at the beginning, and before the agent had a table."""
    return noted.target or first_state(record.table, noted.event)
