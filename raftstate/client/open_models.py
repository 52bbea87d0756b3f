"""The calls that open state models: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, cast

from raftstate.sync_face import Run, SyncFace, SyncIterator, opening

if TYPE_CHECKING:
    from raftstate.models import AsyncConversation, AsyncWorkflow, Conversation, Workflow
    from raftstate.models.migrations import Migrations
    from raftstate.models.reports import Listener
    from raftstate.models.store import Store
    from raftstate.models.web_session import AsyncWebSession, WebSession


class ModelCalls:
    """A client's access to the state models, which are imported on first use."""

    def workflows(self) -> AsyncIterator[str]:
        """Return the names of all workflows, as an async iterator."""
        from raftstate.models import names

        return names(cast("Store", self), "workflow")

    def workflow(
        self,
        name: str,
        *,
        migrations: Migrations | None = None,
        on_checkpoint: Listener | None = None,
    ) -> AsyncWorkflow:
        """Return a workflow, which is a named chain of checkpoints. Nothing is sent yet, and the workflow
        need not exist.

        Args:
            name: the workflow's name, not empty.
            migrations: functions that bring old states up to date. Each takes a state as plain data and
                returns it in your program's next version. Add new ones at the end, and never remove old ones.
                When a state is read, it goes through all functions added since it was saved. None: states are
                returned as saved, and nothing is saved after a state that has been through migrations.
            on_checkpoint: called with a `raftstate.models.Report` whenever saving or restoring a checkpoint
                has succeeded or failed. An `AsyncClient` calls it on its event loop. A `Client` calls it soon
                afterwards on a separate thread, where it can't use the client. If it raises, the error is
                logged, and the workflow continues.

        Returns:
            See `raftstate.models.AsyncWorkflow`.

        Raises:
            InvalidArgumentError: the name is empty or not a str.
        """
        from raftstate.models import AsyncWorkflow

        return AsyncWorkflow(cast("Store", self), name, migrations=migrations, on_checkpoint=on_checkpoint)

    def session(
        self,
        id: str | None = None,
        *,
        keep: float | timedelta = timedelta(days=14),
        migrations: Migrations | None = None,
        timeout: float | None = None,
    ) -> AsyncWebSession:
        """Return a visitor's web session: a dict that `async with` reads and saves. Nothing is sent yet.

        Args:
            id: the text of the visitor's cookie. If it is None or unknown, or its session has ended, the
                session is a new one with another id.
            keep: how long the session lives without being used; a number is in seconds.
            migrations: functions that bring old sessions up to date, as for `workflow`. Each takes a dict and
                returns one.
            timeout: in seconds, for each request to the store; None: the client's.

        Returns:
            See `raftstate.models.AsyncWebSession`.

        Raises:
            InvalidArgumentError: an argument has the wrong type, or `keep` is not above 0.
        """
        from raftstate.models.web_session import session

        return session(cast("Store", self), id, keep, migrations, timeout)

    def sessions(
        self, *, owner: str | None = None, migrations: Migrations | None = None, timeout: float | None = None
    ) -> AsyncIterator[AsyncWebSession]:
        """Return web sessions with their values, as an async iterator. Their ids are unknown.

        Args:
            owner: only this owner's sessions; None: all.
            migrations: as for `session`; None: the values are as they were saved.
            timeout: in seconds, for each request to the store; None: the client's.
        """
        from raftstate.models.web_session import sessions

        return sessions(cast("Store", self), owner, migrations, timeout)

    def conversations(self, *, owner: str | None = None, pending: bool = False) -> AsyncIterator[str]:
        """Return the names of conversations, as an async iterator.

        Args:
            owner: only this owner's conversations; None: all.
            pending: only conversations with unanswered messages.
        """
        from raftstate.models import conversations

        return conversations(cast("Store", self), owner, pending)

    def conversation(self, name: str, *, owner: str | None = None) -> AsyncConversation:
        """Return a conversation: an ordered list of messages, each stored once. Nothing is sent yet.

        Args:
            name: the conversation's name, not empty.
            owner: the conversation's owner, which the first message stores. Later calls with another owner
                raise `InvalidArgumentError`. This guards against mistakes, but not against programs that name
                no owner. None: accept any owner; a new conversation gets none.

        Returns:
            See `raftstate.models.AsyncConversation`.

        Raises:
            InvalidArgumentError: the name is empty or not a str.
        """
        from raftstate.models import AsyncConversation

        return AsyncConversation(cast("Store", self), name, owner)


def _workflow(inner: AsyncWorkflow, run: Run) -> Workflow:
    from raftstate.models import Workflow  # on first use, as in `ModelCalls`

    return Workflow(inner, run)


def _conversation(inner: AsyncConversation, run: Run) -> Conversation:
    from raftstate.models import Conversation

    return Conversation(inner, run)


def _session(inner: AsyncWebSession, run: Run) -> WebSession:
    from raftstate.models import WebSession

    return WebSession(inner, run)


def _sessions(inner: AsyncIterator[AsyncWebSession], run: Run) -> Iterator[WebSession]:
    return (_session(each, run) for each in SyncIterator(inner, run))


class SyncModelCalls(SyncFace[ModelCalls]):
    """The same for threads."""

    workflows = opening(ModelCalls.workflows, SyncIterator[str])
    workflow = opening(ModelCalls.workflow, _workflow)
    session = opening(ModelCalls.session, _session)
    sessions = opening(ModelCalls.sessions, _sessions)
    conversations = opening(ModelCalls.conversations, SyncIterator[str])
    conversation = opening(ModelCalls.conversation, _conversation)
