"""Conversations for programs without an event loop."""

from __future__ import annotations

from typing import Any

from raftstate._util.sync_wrapper import Run, SyncWrapper, blocking, opening, same_arguments
from raftstate.models.base.follow import Follower
from raftstate.models.conversation.answers import Answer
from raftstate.models.conversation.conversation import AsyncConversation


class Conversation(SyncWrapper[AsyncConversation]):
    """A conversation for threads; see `AsyncConversation`. `Client.conversation` makes it. Threads may share
    it.
    """

    def __init__(self, inner: AsyncConversation, run: Run) -> None:
        super().__init__(inner, run)
        self.name = inner.name

    append = blocking(AsyncConversation.append)
    pending = blocking(AsyncConversation.pending)
    acknowledge = blocking(AsyncConversation.acknowledge)
    edit = blocking(AsyncConversation.edit)
    set_title = blocking(AsyncConversation.set_title)
    metadata = blocking(AsyncConversation.metadata)
    update_metadata = blocking(AsyncConversation.update_metadata)
    assigned = blocking(AsyncConversation.assigned)
    assign = blocking(AsyncConversation.assign)
    answer = opening(AsyncConversation.answer, Answer)
    unfinished = blocking(AsyncConversation.unfinished)
    follow = opening(AsyncConversation.follow, Follower)
    summarize = blocking(AsyncConversation.summarize)
    summary = blocking(AsyncConversation.summary)
    migrate = blocking(AsyncConversation.migrate)
    details = blocking(AsyncConversation.details)
    title = blocking(AsyncConversation.title)
    messages = blocking(AsyncConversation.messages)
    latest = blocking(AsyncConversation.latest)
    length = blocking(AsyncConversation.length)
    owner = blocking(AsyncConversation.owner)
    context = blocking(AsyncConversation.context)
    delete = blocking(AsyncConversation.delete)
    erase = blocking(AsyncConversation.erase)

    @same_arguments(AsyncConversation.fork)
    def fork(self, *args: Any, **options: Any) -> Conversation:
        """Return a new conversation that shares messages of this one; see `AsyncConversation.fork`."""
        return Conversation(self._run(self._async.fork(*args, **options)), self._run)
