"""Implements `forget` for a store without encryption, by deleting an owner's objects in every model."""

from __future__ import annotations

from raftstate._util.logs import hiding_logger
from raftstate.errors import ConflictError, FailedPreconditionError
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.store import Store, Timeout
from raftstate.models.conversation.lists import conversations
from raftstate.models.objects.kinds import Conversations
from raftstate.models.objects.registry import MODELS

log = hiding_logger(__name__)

_PASSES_MAX = 10


async def forget_plain(store: Store, owner: str, timeout: Timeout) -> int:
    """Delete an owner's objects in all models, and return their number. The store must not be encrypted."""
    owner_component(owner, "store")  # only checks the name
    models = [model(store) for model in MODELS if model.NAMES_OWNERS]
    count = 0
    for _ in range(_PASSES_MAX):  # a schedule, or a job that still ran, may have added something meanwhile
        deleted = sum([await model.forget(owner, timeout) for model in models])
        count += deleted
        if not deleted:
            break
    else:
        raise ConflictError(f"a program keeps writing for {owner!r:.80}; stop that, and forget again")
    for model in models:
        for clear in () if model.FORGETS_EXPIRED else model.EXPIRING.values():
            await clear(store, timeout)  # its listings skip these, so their rows would stay
    async for name in conversations(store, owner, False):
        if forks := await Conversations(store).forks_of_others(name, owner, timeout):
            raise FailedPreconditionError(
                f"conversation {name!r:.80} is left, because others have forks with its messages:"
                f" {forks!r:.200}. Delete those, or delete it to leave them the messages. Then forget again"
            )
    log.warning(
        "deleted %d objects of an owner. This store is not encrypted, so its history and its backups still"
        " have them. The frameworks' own data, such as LangGraph's threads, have no owner here, and stay",
        count,
    )
    return count
