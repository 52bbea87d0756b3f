"""Deletes an owner's things from a store without encryption."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from raftstate.models.agent.agent import agents
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.filters import ALL
from raftstate.models.base.store import Store, refuse_missing_keys
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.lists import conversations
from raftstate.models.files.files import Files
from raftstate.models.maintenance.upkeep import upkeep
from raftstate.models.memory.memory import AsyncMemory
from raftstate.models.queue.queue import AsyncQueue, queues
from raftstate.models.web_session.rows import SessionRows
from raftstate.models.workflow.expiry import WorkflowExpiry, owned_workflow
from raftstate.models.workflow.lists import workflows
from raftstate.models.workflow.workflow import AsyncWorkflow

log = logging.getLogger("raftstate.models.forget")


async def _sessions(store: Store, owner: str, timeout: float | None) -> int:
    rows = SessionRows(store, timeout)
    return sum([await rows.end(each.id) async for each in rows.living(owner)])


async def _jobs(store: Store, owner: str, timeout: float | None) -> int:
    count = 0
    async for name in queues(store, timeout):
        queue = AsyncQueue(
            store, name, retries=0, wait=0, timeout=None, keep=0, keep_dead=0
        )  # it runs no job
        async for job in queue.jobs(owner=owner, timeout=timeout):
            await job.delete(timeout=timeout)
            count += 1
    return count


async def _workflows(store: Store, owner: str, timeout: float | None) -> int:
    names = [name async for name in workflows(store, None, None, None, ALL, owner)]
    for name in names:
        own = owned_workflow(store, name, owner)
        await AsyncWorkflow(own, name, expiry=WorkflowExpiry(own, name, owner=owner)).delete(timeout=timeout)
    return len(names)


async def _agents(store: Store, owner: str, timeout: float | None) -> int:
    return sum(
        [await each.delete(timeout=timeout) async for each in agents(store, None, None, owner, timeout)]
    )


async def _conversations(store: Store, owner: str, timeout: float | None) -> int:
    names = [name async for name in conversations(store, owner, False)]
    for name in names:
        await AsyncConversation(store, name, owner).delete(timeout=timeout)
    return len(names)


async def _files(store: Store, owner: str, timeout: float | None) -> int:
    files = Files(store, timeout, owner)
    return sum([await files.delete(each.name) async for each in files.listed("")])


async def _memories(store: Store, owner: str, timeout: float | None) -> int:
    return await AsyncMemory(store, owner, timeout=timeout).delete()


_MODELS: tuple[Callable[[Store, str, float | None], Awaitable[int]], ...] = (
    _sessions,  # first, so that the owner makes nothing new meanwhile
    _jobs,
    _workflows,
    _agents,
    _conversations,
    _files,
    _memories,
)


async def forget_plain(store: Store, owner: str, timeout: float | None) -> int:
    """Delete an owner's things in all models, and return their number. Raises ConfigError if the store is
    encrypted, and its client only lacks the keys.
    """
    owner_component(owner, "store")
    await refuse_missing_keys(store, timeout)
    await upkeep(store, timeout)  # lists leave out what has expired, and its rows would stay
    count = sum([await delete(store, owner, timeout) for delete in _MODELS])
    log.warning(
        "deleted %d things of an owner. This store is not encrypted, so its history and its backups still"
        " have them",
        count,
    )
    return count
