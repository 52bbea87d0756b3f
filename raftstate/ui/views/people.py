"""A person: everything that an owner has in all models, and `forget`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta

from raftstate.errors import InvalidArgumentError
from raftstate.models import AgentStatus, FileInfo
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
from raftstate.ui.views.lists import Limit, Name, Page
from raftstate.ui.views.notes import Subject

KEYS = (
    *(conversations.KEYS, threads.KEYS, memories.KEYS, queues.KEYS),
    *(workflows.KEYS, agents.KEYS, files.KEYS, sessions.KEYS),
)


class Person(msgspec.Struct, frozen=True):
    """The first page of each list of an owner's things. It is null if the visitor may not read that model."""

    owner: str
    conversations: Page[conversations.ConversationLine] | None = None
    threads: Page[threads.ThreadLine] | None = None
    memories: Page[memories.MemoryLine] | None = None
    jobs: Page[queues.JobLine] | None = None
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
    """Forget an owner: destroy their key, or delete their things if the store is not encrypted."""

    owner: Name
    confirm: Annotated[str, Meta(description="The owner's name once more.")] = ""

    label: ClassVar = "Forget"
    what: ClassVar = "had a person forgotten"
    inputs: ClassVar = (Input("confirm", "Type the name to confirm"),)
    is_final: ClassVar = True
    subject: ClassVar = Subject("person", {})
    """The note outlasts the person's things, so it must not have their name."""

    @property
    def then(self) -> Subject:
        """See `Action`."""
        return Subject("person", {"owner": self.owner})

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        if self.confirm and self.confirm != self.owner:
            raise InvalidArgumentError(
                f"you typed {self.confirm!r:.80}, not {self.owner!r:.80}; nothing was done", field="confirm"
            )
        await lists.prepare_owner(visitor, self.owner)
        encryption = visitor.client.encryption
        if encryption is None or await encryption.phase(None) == "announced":
            how = (
                f"The things of “{self.owner}” in all models will be deleted. This store is not encrypted, so"
                " its history and its backups will still have them."
            )
        else:
            how = (
                f"The key of “{self.owner}” will be destroyed, so nobody can read their things again. Backups"
                " lose the key with their next run."
            )
        return f"{how} This can't be undone. The note keeps your reason, so leave the name out of it."

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        await visitor.client.forget(self.owner, plain=True)
