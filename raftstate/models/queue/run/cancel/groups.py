"""Keeps a `TaskGroup` from cutting the handlers of a tidy cancel short, for `cancel_scope="job"`.

When one task of a group ends with the cancel, the group cancels the others, perhaps in the middle of a
refund. asyncio has no way to shield a task from its group. So `introspection` intercepts the group's cancels,
and this module postpones each until its task has finished undoing its work. Any other cancel, such as that of
a timeout, takes effect at once.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from raftstate.errors import JobCancelledError
from raftstate.models.queue.run import introspection
from raftstate.models.queue.run.cancel.handlers import Handlers
from raftstate.models.queue.run.escaping import JobCancelled
from raftstate.models.queue.run.introspection import Task
from raftstate.models.queue.run.tasks import LINGER_S


class GroupShield:
    """Shields the tasks of one run. `may_go_on`: returns whether the run still waits for handlers."""

    def __init__(self, handlers: Handlers, may_go_on: Callable[[], bool]) -> None:
        self._handlers = handlers
        self._may_go_on = may_go_on
        self._shielded: set[Task] = set()
        self._put_off: set[tuple[Task, asyncio.TaskGroup | None]] = set()
        """The postponed cancels, as (task, group). The group is set only if the task *owns* it, which means
        that the task runs its `async with` block.
        """

    def shield_tasks(self) -> None:
        """Shield the tasks that the handlers know by now."""
        for task in self._handlers.tasks - self._shielded:
            with suppress(AttributeError):  # a task of another class may refuse; then `warning` tells
                introspection.intercept_cancels(task, partial(self._postpones, task))
                self._shielded.add(task)

    def protects(self, lineage: tuple[Task, ...]) -> bool:
        """Return whether a group would have cancelled one of these tasks by now."""
        return any(task in lineage for task, _ in self._put_off)

    def close(self) -> None:
        """Shield no task any more."""
        while self._shielded:
            introspection.stop_intercepting(self._shielded.pop())

    def _postpones(self, task: Task, group: asyncio.TaskGroup, is_owner: bool) -> bool:
        if not self._may_go_on():
            return False
        if not self._put_off:
            asyncio.get_running_loop().call_soon(self._cancel_those_at_rest)
        self._put_off.add((task, group if is_owner else None))
        introspection.replace_create_task(group, _refuse_task)
        return True

    def _cancel_those_at_rest(self) -> None:
        # Once a group's body has ended, a cancel of its owner could hit what comes after the group.
        self._put_off = {
            (task, own) for task, own in self._put_off if own is None or not introspection.has_body_ended(own)
        }
        tasks = {task for task, _ in self._put_off}
        owners = {task for task, own in self._put_off if own}
        undoing = set(self._handlers.undoing(tasks, owners) if self._may_go_on() else ())
        for task, own in [each for each in self._put_off if each[0] not in undoing]:
            self._put_off.remove((task, own))
            type(task).cancel(task)
        if self._put_off:  # sooner than an ordinary wait would park the job
            asyncio.get_running_loop().call_later(LINGER_S / 2, self._cancel_those_at_rest)


def _refuse_task(coro: Coroutine[Any, Any, Any], **_options: Any) -> NoReturn:
    """Replace `create_task` of a group that is ending. Without the shield, its caller would be cancelled."""
    coro.close()
    if sys.exception() is not None:  # it may be a refund, which must not be lost in silence
        raise RuntimeError("the TaskGroup is shutting down")
    raise JobCancelled(JobCancelledError("the job was cancelled, so its TaskGroup starts no more tasks"))
