"""A person: everything that an owner has in all models, and `forget`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate.client.connection.engine import POSTGRES, engine_of, require_erasing
from raftstate.errors import InvalidArgumentError
from raftstate.models import AgentStatus, FileInfo
from raftstate.models.interface.job_lists import JobLine
from raftstate.ui.arguments import Input
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import (
    agents,
    conversations,
    files,
    lists,
    memories,
    queues,
    sessions,
    threads,
    workflows,
)
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject
from raftstate.ui.views.lists import Limit, Name, Page

KEYS = (
    *(conversations.KEYS, threads.KEYS, memories.KEYS, queues.KEYS),
    *(workflows.KEYS, agents.KEYS, files.KEYS, sessions.KEYS),
)


class Person(msgspec.Struct, frozen=True):
    """The first page of each list of an owner's objects. Null if the visitor may not read that model."""

    owner: str
    conversations: Page[conversations.ConversationLine] | None = None
    threads: Page[threads.ThreadLine] | None = None
    memories: Page[memories.MemoryLine] | None = None
    jobs: Page[JobLine] | None = None
    workflows: Page[workflows.WorkflowLine] | None = None
    agents: Page[AgentStatus] | None = None
    files: Page[FileInfo] | None = None
    sessions: Page[sessions.SessionLine] | None = None


async def person(
    visitor: Visitor,
    *,
    owner: Annotated[str, Meta(description="As programs give it to the models; empty: nobody.")] = "",
    limit: Limit = 10,
) -> Person:
    """Show everything that an owner has, in all models."""
    if not owner:
        return Person(owner)

    async def listed(keys: Span, view: Callable[..., Awaitable[Any]]) -> Any:
        return await view(visitor, owner=owner, limit=limit) if visitor.readable(keys) else None

    async def agents_of(visitor: Visitor, *, owner: str, limit: int) -> Page[AgentStatus]:
        return (await agents.agents(visitor, owner=owner, limit=limit)).agents

    await lists.prepare_owner(visitor, owner)
    views: tuple[Callable[..., Awaitable[Any]], ...] = (
        *(conversations.conversations, threads.threads, memories.memory, queues.jobs),
        *(workflows.workflows, agents_of, files.files, sessions.sessions),
    )
    return Person(owner, *await asyncio.gather(*map(listed, KEYS, views)))


class ForgetPerson(Action, frozen=True):
    """Forget an owner: destroy their key, or delete their objects if the store is not encrypted."""

    owner: Name
    confirm: Annotated[str, Meta(description="The owner's name once more.")] = ""
    copies_expire: Annotated[
        bool, Meta(description="An encrypted PostgreSQL needs this: you expire its WAL and backups yourself.")
    ] = False

    label: ClassVar = "Forget"
    what: ClassVar = "had a person forgotten"
    inputs: ClassVar = (Input("confirm", "Type the name to confirm"),)
    is_final: ClassVar = True
    subject: ClassVar = Subject("person", {})
    """The note outlasts the person's objects, so it must not have their name."""

    @property
    @override
    def then(self) -> Subject:
        return Subject("person", {"owner": self.owner})

    @override
    async def form(self, visitor: Visitor) -> Sequence[Input]:
        if engine_of(visitor.client.endpoints) is not POSTGRES or not await _is_encrypted(visitor):
            return self.inputs
        label = "Do you expire PostgreSQL's copies yourself?"
        return *self.inputs, Input("copies_expire", label, "choice", choices=(("true", "Yes"),))

    @override
    async def will(self, visitor: Visitor) -> str:
        if self.confirm and self.confirm != self.owner:
            raise InvalidArgumentError(
                f"you typed {self.confirm!r:.80}, not {self.owner!r:.80}; nothing was done", field="confirm"
            )
        await lists.prepare_owner(visitor, self.owner)
        if not await _is_encrypted(visitor):
            how = (
                f"The objects of “{self.owner}” in all models will be deleted. This store is not encrypted,"
                " so its history and its backups will still have them."
            )
        elif engine_of(visitor.client.endpoints) is POSTGRES:
            how = (
                f"The key of “{self.owner}” will be deleted, so no program can read their objects again."
                " PostgreSQL keeps copies of it in its WAL, its backups and its free pages. You must confirm"
                " that you expire those yourself."
            )
        else:
            require_erasing(visitor.client.endpoints, "can forget: an etcd would keep the owner's key")
            how = (
                f"The key of “{self.owner}” will be destroyed, so nobody can read their objects again."
                " Backups lose the key with their next run."
            )
        return f"{how} This can't be undone. The note keeps your reason, so leave the name out of it."

    @override
    async def do(self, visitor: Visitor) -> None:
        await visitor.client.forget(self.owner, plain=True, copies_expire=self.copies_expire)


async def _is_encrypted(visitor: Visitor) -> bool:
    encryption = visitor.client.encryption
    return encryption is not None and await encryption.phase(None) != "announced"
