"""Implements `forget` for a store without encryption, by deleting an owner's objects in every model."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftstate._util.logs import hiding_logger
from raftstate.errors import ConflictError, FailedPreconditionError
from raftstate.models.agent.agent import agents
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.store import Store, refuse_missing_keys
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.index import ConversationIndex, Label
from raftstate.models.conversation.lists import conversations
from raftstate.models.files.files import Files
from raftstate.models.maintenance.upkeep import upkeep
from raftstate.models.memory import index as memory_index
from raftstate.models.memory.rows import MemoryRows
from raftstate.models.memory.writes import delete_owner
from raftstate.models.queue.queue import queues
from raftstate.models.queue.stored.record import owner_hash
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.web_session.rows import SessionRows
from raftstate.models.workflow.expiry import WorkflowExpiry, owned_workflow, workflow_index
from raftstate.models.workflow.lists import Wanted, workflows
from raftstate.models.workflow.workflow import AsyncWorkflow

log = hiding_logger("raftstate.models.forget")

_PASSES_MAX = 10


async def _delete_sessions(store: Store, owner: str, timeout: float | None) -> int:
    rows = SessionRows(store, timeout)
    return sum([await rows.end(each.id) async for each in rows.living(owner)])


async def _delete_jobs(store: Store, owner: str, timeout: float | None) -> int:
    count = 0
    async for name in queues(store, timeout):
        rows = JobRows(store, name)
        span = rows.span("owner", owner_hash(store, owner))
        async for listed in rows.listed(*span, timeout=timeout):
            while (job := await rows.stored(listed.id, timeout=timeout)) is not None and job.owner == owner:
                if await rows.move(job, None, rows.taken_from_worker(job), timeout):
                    count += not job.has_expired
    return count


async def _delete_workflows(store: Store, owner: str, timeout: float | None) -> int:
    await workflow_index(store).clear(timeout, checks=True)  # a list may be late, and a forget must not be
    names = [name async for name in workflows(store, Wanted(owner=owner), None, None, False)]
    for name in names:
        owned_store = owned_workflow(store, name, owner)
        expiry = WorkflowExpiry(owned_store, name, owner=owner)
        await AsyncWorkflow(owned_store, name, expiry=expiry).delete(timeout=timeout)
    return len(names)


async def _delete_agents(store: Store, owner: str, timeout: float | None) -> int:
    found = agents(store, None, None, owner, timeout)
    return sum([await each.delete(timeout=timeout) async for each in found])


async def _delete_conversations(store: Store, owner: str, timeout: float | None) -> int:
    names = [name async for name in conversations(store, owner, False)]
    deletable = [name for name in names if not await _forks_of_others(store, name, owner, timeout)]
    for name in deletable:
        await AsyncConversation(store, name, owner).delete(timeout=timeout)
    return len(deletable)


async def _forks_of_others(store: Store, name: str, owner: str, timeout: float | None) -> list[str]:
    """Return the names of a conversation's forks that the owner doesn't own. They would keep its messages."""
    found = await ConversationIndex(store, name).log().forks(timeout=timeout)
    labels = [decode_row(each, Label, "the name of a conversation") for each in found]
    return [label.name for label in labels if label.owner != owner]


async def _delete_files(store: Store, owner: str, timeout: float | None) -> int:
    files = Files(store, timeout, owner)
    return sum([await files.delete(each.name) async for each in files.listed("")])


async def _delete_memories(store: Store, owner: str, timeout: float | None) -> int:
    try:
        return await delete_owner(MemoryRows(store, owner, timeout))
    finally:
        memory_index.drop(owner)


_MODELS: tuple[Callable[[Store, str, float | None], Awaitable[int]], ...] = (
    _delete_sessions,  # first, so that the owner makes nothing new meanwhile
    _delete_jobs,
    _delete_workflows,
    _delete_agents,
    _delete_conversations,
    _delete_files,
    _delete_memories,
)


async def forget_plain(store: Store, owner: str, timeout: float | None) -> int:
    """Delete an owner's things in all models, and return their number. Raises ConfigError if the store is
    encrypted, and its client only lacks the keys.
    """
    owner_component(owner, "store")  # only checks the name
    await refuse_missing_keys(store, timeout)
    count = 0
    for _ in range(_PASSES_MAX):  # a schedule, or a job that still ran, may have added something meanwhile
        deleted = sum([await delete(store, owner, timeout) for delete in _MODELS])
        count += deleted
        if not deleted:
            break
    else:
        raise ConflictError(f"a program keeps writing for {owner!r:.80}; stop that, and forget again")
    await upkeep(store, timeout)  # the listings above skip expired things, whose rows would otherwise stay
    async for name in conversations(store, owner, False):
        if forks := await _forks_of_others(store, name, owner, timeout):
            raise FailedPreconditionError(
                f"conversation {name!r:.80} is left, because others have forks with its messages:"
                f" {forks!r:.200}. Delete those, or delete it to leave them the messages. Then forget again"
            )
    log.warning(
        "deleted %d things of an owner. This store is not encrypted, so its history and its backups still"
        " have them",
        count,
    )
    return count
