"""Keeps a `TaskGroup` from cutting the handlers of a tidy cancel short, for `cancel_scope="job"`.

When one task of a group ends with the cancel, the group cancels the others, perhaps in the middle of a
refund. asyncio has no way to shield a task from its group. So this module replaces the `cancel` method of the
job's tasks. The replacement inspects the call stack. If a `TaskGroup` is the caller, it postpones the cancel
until the task has finished undoing its work. Any other cancel, such as that of a timeout, takes effect at
once.

A later Python may cancel a group's tasks in another way. The group then interrupts the handlers, as it would
without this module, and the job reports that; see `warning`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, NoReturn

from raftstate.errors import JobCancelledError
from raftstate.models.queue.run.cancel.handlers import Handlers
from raftstate.models.queue.run.escaping import JobCancelled, is_cancel
from raftstate.models.queue.run.raised import Task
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
                task.cancel = partial(self._cancel, task)  # type: ignore[method-assign]
                self._shielded.add(task)

    def protects(self, lineage: tuple[Task, ...]) -> bool:
        """Return whether a group would have cancelled one of these tasks by now."""
        return any(task in lineage for task, _ in self._put_off)

    def close(self) -> None:
        """Shield no task any more."""
        while self._shielded:
            del self._shielded.pop().cancel

    def _cancel(self, task: Task, msg: Any = None) -> bool:
        group, is_owner = _cancelling_group(sys._getframe(1))
        if group is None or not self._may_go_on():
            return type(task).cancel(task, msg)
        if not self._put_off:
            asyncio.get_running_loop().call_soon(self._cancel_those_at_rest)
        self._put_off.add((task, group if is_owner else None))
        vars(group)["create_task"] = _refuse_task
        return False

    def _cancel_those_at_rest(self) -> None:
        # Once a group's body has ended, a cancel of its owner could hit what comes after the group.
        self._put_off = {(task, own) for task, own in self._put_off if not _has_body_ended(own)}
        tasks, owners = {task for task, _ in self._put_off}, {task for task, own in self._put_off if own}
        undoing = set(self._handlers.undoing(tasks, owners) if self._may_go_on() else ())
        for task, own in [each for each in self._put_off if each[0] not in undoing]:
            self._put_off.remove((task, own))
            type(task).cancel(task)
        if self._put_off:  # sooner than an ordinary wait would park the job
            asyncio.get_running_loop().call_later(LINGER_S / 2, self._cancel_those_at_rest)


def _has_body_ended(group: asyncio.TaskGroup | None) -> bool:
    return group is not None and getattr(group, "_exiting", True)


def _refuse_task(coro: Coroutine[Any, Any, Any], **_options: Any) -> NoReturn:
    """Replace `create_task` of a group that is ending. Without the shield, its caller would be cancelled."""
    coro.close()
    if sys.exception() is not None:  # it may be a refund, which must not be lost in silence
        raise RuntimeError("the TaskGroup is shutting down")
    raise JobCancelled(JobCancelledError("the job was cancelled, so its TaskGroup starts no more tasks"))


def _cancelling_group(frame: FrameType | None) -> tuple[asyncio.TaskGroup | None, bool]:
    """Return the group that cancels a task, and whether the task owns it.

    The group is None if the caller is no `TaskGroup`, or if the group cancels its owner for another reason
    than the tidy cancel, as a group within a step may. A cancel of a member needs no such check, because no
    shielded task is a member of a group within a step.
    """
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module == "asyncio.taskgroups":
            is_owner = frame.f_code.co_name != "_abort"
            errors = (each for each in frame.f_locals.values() if isinstance(each, BaseException))
            is_by_cancel = not is_owner or any(map(is_cancel, errors))
            return frame.f_locals.get("self") if is_by_cancel else None, is_owner
        frame = frame.f_back if module.startswith(("asyncio.", __name__)) else None
    return None, False
