"""The calls that open state models: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from datetime import datetime, timedelta
from types import EllipsisType
from typing import Any, Literal, TypeVar

from raftstate import models
from raftstate._util.sync_wrapper import Run, SyncIterator, blocking, opening
from raftstate.client.api.models.agents import AgentCalls, SyncAgentCalls
from raftstate.client.api.models.files import FileCalls, SyncFileCalls
from raftstate.client.api.models.memory import MemoryCalls, SyncMemoryCalls
from raftstate.client.api.models.queues import QueueCalls, SyncQueueCalls
from raftstate.client.api.models.shared import SharedCalls, SyncSharedCalls
from raftstate.protocol.types import Timeout


class ModelCalls(AgentCalls, FileCalls, MemoryCalls, QueueCalls, SharedCalls):
    """A client's access to the state models, which are imported on first use."""

    def workflows(
        self: models.Store,
        *,
        status: Literal["running", "idle"] | None = None,
        tag: str | None = None,
        metadata: Mapping[Any, Any] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        owner: str | None = None,
        outcome: Literal["done", "failed", "abandoned"] | None = None,
    ) -> AsyncIterator[str]:
        """Return the names of workflows, as an async iterator.

        An index serves the filters, except `tag` and `metadata`. These cost a few reads for each workflow
        that passes the others.

        All given filters must match. Times come from the writers' clocks.

        Args:
            status: only those that a worker has claimed ("running"), or only the others ("idle").
            tag: only those that have a checkpoint with this tag.
            metadata: only those whose newest checkpoint has these keys and values in its metadata.
            since: only those whose last checkpoint, step, event or failed run is from this moment on.
            until: only those whose last checkpoint, step, event or failed run is from before this moment.
            newest_first: sort them by that time, and not by name.
            owner: only this owner's.
            outcome: only those whose last run has ended so; see `raftstate.models.Run`.
        """
        from raftstate.models.base.filters import Period
        from raftstate.models.workflow.lists import Wanted, workflows

        wanted = Wanted(status, outcome, owner, Period(since, until))
        return workflows(self, wanted, tag, metadata, newest_first, only_visible=True)

    async def recent_workflows(
        self: models.Store,
        limit: int = 20,
        *,
        outcome: Literal["done", "failed", "abandoned"] | None = None,
        status: Literal["running", "idle"] | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> list[models.WorkflowSummary]:
        """Return up to `limit` workflows, the newest first, each with its time, its outcome and its error.

        The filters are those of `workflows`. For the next page, give the last one's `updated_at` as `until`.
        """
        from raftstate.models.base.filters import Period
        from raftstate.models.workflow.lists import Wanted, recent

        return await recent(self, Wanted(status, outcome, owner, Period(since, until)), limit)

    def workflow(
        self: models.Store,
        name: str,
        *,
        migrations: models.Migrations | None = None,
        on_checkpoint: models.Listener | None = None,
        keep: float | timedelta | None = None,
        owner: str | None = None,
    ) -> models.AsyncWorkflow:
        """Return a workflow, which is a named chain of checkpoints. Nothing is sent yet, and the workflow
        need not exist.

        Args:
            name: the workflow's name, not empty.
            migrations: functions that bring old states up to date. Each takes a state as plain data and
                returns it in your program's next version. Add new ones at the end, and never remove old ones.
                When a state is read, it goes through all functions added since it was saved. None: states are
                returned as saved, and nothing is saved after a state that has been through migrations.
            on_checkpoint: called with a `raftstate.models.Report` whenever saving or restoring a checkpoint
                has succeeded or failed. In asyncio, it runs on the event loop. With threads, it runs soon
                afterwards on a separate thread, where it can't use the client. If it raises, the error is
                logged, and the workflow continues.
            keep: how long the workflow lives after its last write, in seconds or as a timedelta. It never
                expires while it is claimed. The next write stores this for all programs. `math.inf`: for
                ever. None: as it is stored, or else for ever.
            owner: the workflow's owner, whose `forget` takes it along. A client with keys encrypts it under
                the owner's key. Reading or writing a workflow of somebody else, or of nobody, raises
                `InvalidArgumentError`. None: accept any owner; a new workflow gets none.

        Returns:
            See `raftstate.models.AsyncWorkflow`.

        Raises:
            InvalidArgumentError: the name is empty or not a str.
        """
        from raftstate.models.base.ttl import keep_ms_of
        from raftstate.models.workflow.expiry import WorkflowExpiry, owned_workflow

        store = owned_workflow(self, name, owner)
        expiry = WorkflowExpiry(store, name, keep_ms_of(keep), owner)
        return models.AsyncWorkflow(
            store, name, migrations=migrations, on_checkpoint=on_checkpoint, expiry=expiry
        )

    def session(
        self: models.Store,
        id: str | None = None,
        *,
        keep: float | timedelta = timedelta(days=14),
        migrations: models.Migrations | None = None,
        timeout: Timeout = None,
    ) -> models.AsyncWebSession:
        """Return a visitor's web session: a dict that `async with` reads and saves. Nothing is sent yet.

        Args:
            id: the text of the visitor's cookie. If it is None or unknown, or its session has ended, the
                session is a new one with another id.
            keep: how long the session lives without being used, 14 days by default; a number is in seconds.
            migrations: functions that bring old sessions up to date, as for `workflow`. Each takes a dict and
                returns one.
            timeout: in seconds, for each request to the store; None: the client's.

        Returns:
            See `raftstate.models.AsyncWebSession`.

        Raises:
            InvalidArgumentError: an argument has the wrong type, or `keep` is 0, negative or over 100 years.
        """
        from raftstate.models.web_session.web_session import session

        return session(self, id, keep, migrations, timeout)

    def sessions(
        self: models.Store,
        *,
        owner: str | EllipsisType = ...,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        migrations: models.Migrations | None = None,
        timeout: Timeout = None,
    ) -> AsyncIterator[models.AsyncWebSession]:
        """Return web sessions with their values, as an async iterator. Their ids are unknown.

        Args:
            owner: only this owner's sessions; left out: all. None is refused, so that `owner=session.owner`
                of a visitor who has not logged in can't end everybody's sessions.
            since, until: only those whose `used_at` is from `since` on, and before `until`.
            newest_first: sort them by that time. This reads all of them first.
            migrations: as for `session`; None: the values are as they were saved.
            timeout: in seconds, for each request to the store; None: the client's.
        """
        from raftstate.models.base.filters import Selection
        from raftstate.models.web_session.web_session import sessions

        found = sessions(self, owner, migrations, timeout)
        return Selection.of(since, until, newest_first).among((each, each.used_at) async for each in found)

    def conversations(
        self: models.Store,
        *,
        owner: str | None = None,
        pending: bool = False,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
    ) -> AsyncIterator[str]:
        """Return the names of conversations, as an async iterator.

        Args:
            owner: only this owner's conversations; None: all.
            pending: only conversations with unanswered messages.
            since, until: only those whose last message is from `since` on, and before `until`.
            newest_first: sort them by that time. This reads all of them first.
        """
        from raftstate.models.base.filters import Selection
        from raftstate.models.conversation.lists import conversations, selected

        return selected(self, conversations(self, owner, pending), Selection.of(since, until, newest_first))

    async def recent_conversations(
        self: models.Store,
        owner: str,
        limit: int = 20,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        timeout: Timeout = None,
    ) -> list[models.ConversationSummary]:
        """Return an owner's conversations with title, time and last message, the newest first. This reads
        only what it returns.

        Args:
            owner: whose conversations.
            limit: how many, at most.
            since: only those whose `updated_at` is from this moment on.
            until: only those from before this moment. For the next page, pass the last `updated_at`.
            timeout: seconds for each request to the store.
        """
        from raftstate.models.base.filters import Period
        from raftstate.models.conversation.lists import recent

        return await recent(self, owner, limit, Period(since, until), timeout)

    def conversation(
        self: models.Store,
        name: str,
        *,
        owner: str | None = None,
        title: str | None = None,
        metadata: Mapping[Any, Any] | None = None,
        keep: float | timedelta | None = None,
        migrations: models.Migrations | None = None,
    ) -> models.AsyncConversation:
        """Return a conversation: an ordered list of messages, each stored once. Nothing is sent yet.

        Args:
            name: the conversation's name, not empty.
            owner: the conversation's owner, which the first message stores. Later calls with another owner
                raise `InvalidArgumentError`. This guards against mistakes, but not against programs that name
                no owner. A client with keys encrypts it under the owner's key. None: accept any owner; a new
                conversation gets none.
            title: the title of a new conversation, which the first message stores. `set_title` changes it.
            metadata: the same for its metadata: a dict of up to 4 KiB. `update_metadata` changes it.
            migrations: functions that bring the contents of old messages up to date, as for `workflow`.
            keep: how long the conversation lives after its last change, such as a message, an edit or new
                metadata, in seconds or as a timedelta. The next change stores it for all programs.
                `math.inf`: for ever. None: as it is stored, or else for ever.

        Returns:
            See `raftstate.models.AsyncConversation`.

        Raises:
            InvalidArgumentError: an argument is malformed.
        """
        return models.AsyncConversation(
            self, name, owner, title=title, metadata=metadata, keep=keep, migrations=migrations
        )


def _sessions(inner: AsyncIterator[models.AsyncWebSession], run: Run) -> Iterator[models.WebSession]:
    return (models.WebSession(each, run) for each in SyncIterator(inner, run))


M_co = TypeVar("M_co", bound=ModelCalls, covariant=True)


class SyncModelCalls(
    SyncAgentCalls[M_co],
    SyncFileCalls[M_co],
    SyncMemoryCalls[M_co],
    SyncQueueCalls[M_co],
    SyncSharedCalls[M_co],
):
    """The same for threads."""

    workflows = opening(ModelCalls.workflows, SyncIterator[str])
    recent_workflows = blocking(ModelCalls.recent_workflows)
    workflow = opening(ModelCalls.workflow, lambda inner, run: models.Workflow(inner, run))
    session = opening(ModelCalls.session, lambda inner, run: models.WebSession(inner, run))
    sessions = opening(ModelCalls.sessions, _sessions)
    conversations = opening(ModelCalls.conversations, SyncIterator[str])
    recent_conversations = blocking(ModelCalls.recent_conversations)
    conversation = opening(ModelCalls.conversation, lambda inner, run: models.Conversation(inner, run))
