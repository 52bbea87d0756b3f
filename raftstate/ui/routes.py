"""The table of all that the server offers. Each row is a page and JSON at once.

    VIEWS      GET /NAME, a page; GET /api/NAME, its JSON; GET /live/NAME, the page whenever it changes
    STEPS      GET /do/NAME asks, and POST does it; the same at /api/NAME
    WRITES     POST /api/NAME
    FOLLOWS    GET /api/follow/NAME, server-sent events

Names of objects are arguments of the query, never parts of the path: a browser would take the `..` out of
one.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, NamedTuple, get_type_hints

import msgspec

from raftstate.ui.live import Live, polled, watched
from raftstate.ui.spans import Span
from raftstate.ui.status_poller import EVERY_S
from raftstate.ui.views import (
    agents,
    answers,
    audit_log,
    conversations,
    files,
    follows,
    home,
    jobs,
    keys,
    memories,
    people,
    queues,
    retries,
    search,
    sessions,
    threads,
    workflows,
)
from raftstate.ui.views.actions import Action

Function = Callable[..., Awaitable[Any]]


class View(NamedTuple):
    """`tab`: the view of the list to which it belongs. `live`: None if its page stays as it is."""

    read: Function
    tab: str
    live: Live | None = None


_LIST = polled(3.0)
VIEWS = {
    "home": View(home.home, "home", polled(EVERY_S)),
    "workflows": View(workflows.workflows, "workflows", _LIST),
    "workflow": View(workflows.workflow, "workflows", watched(workflows.workflow_keys)),
    "workflow/checkpoint": View(workflows.checkpoint, "workflows"),
    "workflow/compare": View(workflows.compare, "workflows"),
    "workflow/step": View(workflows.step, "workflows"),
    "queues": View(queues.queues, "queues", _LIST),
    "jobs": View(queues.jobs, "queues", _LIST),
    "search": View(search.search, "queues"),
    "job": View(jobs.job, "queues", watched(jobs.job_keys)),
    "threads": View(threads.threads, "threads", _LIST),
    "thread": View(threads.thread, "threads", watched(threads.thread_keys)),
    "agents": View(agents.agents, "agents", _LIST),
    "agent": View(agents.agent, "agents", watched(agents.agent_keys)),
    "conversations": View(conversations.conversations, "conversations", _LIST),
    "conversation": View(
        conversations.conversation,
        "conversations",
        watched(conversations.conversation_keys, conversations.grown),
    ),
    "memories": View(memories.owners, "memories", _LIST),
    "memory": View(memories.memory, "memories", _LIST),
    "remembered": View(memories.remembered, "memories", watched(memories.remembered_keys)),
    "files": View(files.files, "files", _LIST),
    "file": View(files.file, "files", watched(files.file_keys)),
    "sessions": View(sessions.sessions, "sessions", _LIST),
    "session": View(sessions.session, "sessions", watched(sessions.session_keys)),
    "person": View(people.person, "person"),
    "notes": View(audit_log.notes, "notes", _LIST),
    "keys": View(keys.tree, "keys", keys.with_changes),
    "key": View(keys.key, "keys", watched(keys.key_itself)),
}
STEPS: dict[str, type[Action]] = {
    "workflow/restore": workflows.RestoreWorkflow,
    "workflow/fork": workflows.ForkWorkflow,
    "job/retry": retries.RetryJob,
    "job/cancel": jobs.CancelJob,
    "job/run": jobs.RunJobNow,
    "job/answer": answers.AnswerJob,
    "job/reply": answers.ReplyToJob,
    "queue/retry": retries.RetryDeadJobs,
    "queue/retry/like": retries.RetryDeadGroup,
    "queue/pause": queues.PauseQueue,
    "queue/resume": queues.ResumeQueue,
    "agent/send": agents.SendEvent,
    "conversation/answer": conversations.AnswerInChat,
    "session/end": sessions.EndSession,
    "person/forget": people.ForgetPerson,
}
WRITES: dict[str, Function] = {
    "conversation/append": conversations.append,
    "job/add": jobs.add,
    "job/send": jobs.send,
    "agent/event": agents.event,
}
"""These are for programs. They leave no note, and an id makes it safe to repeat them."""
FOLLOWS: dict[str, Function] = {
    "conversation": follows.conversation,
    "workflow": follows.workflow,
    "events": follows.events,
    "job": follows.job,
    "agent": follows.agent,
    "file": follows.file,
    "keys": keys.follow_keys,
}
WORK: dict[str, tuple[str, *tuple[Span, ...]]] = {
    "workflows": ("Workflows", workflows.KEYS),
    "queues": ("Jobs", queues.KEYS),
    "threads": ("Threads", threads.KEYS),
    "agents": ("Agents", agents.KEYS),
    "conversations": ("Conversations", conversations.KEYS),
    "memories": ("Memories", memories.KEYS),
    "files": ("Files", files.KEYS),
    "sessions": ("Sessions", sessions.KEYS),
    "person": ("People", *people.KEYS),
    "notes": ("Who stepped in", audit_log.KEYS),
}
"""The tabs of Work, each with its keys. A visitor who may read none of these does not see the tab."""
TAB_ARGUMENTS = {"workflows": {"order": "failed"}}
"""People want to see failures first, but programs rely on the default order."""


@cache
def arguments_of(function: Function) -> type[msgspec.Struct]:
    """Return a Struct with the arguments that a function takes after the visitor."""
    hints = get_type_hints(function, include_extras=True)
    fields: list[Any] = [
        (name, hints[name]) if each.default is each.empty else (name, hints[name], each.default)
        for name, each in [*inspect.signature(function).parameters.items()][1:]
    ]
    return msgspec.defstruct(function.__name__.title(), fields, kw_only=True, forbid_unknown_fields=True)
