"""Keeps a `TaskGroup` from cutting the handlers of a tidy cancel short, for `cancel_scope="job"`.

When one task of a group ends with the cancel, the group cancels the others, perhaps in the middle of a
refund. asyncio has no way to shield a task from its group. So the job's tasks get a `cancel` method of their
own, which looks at its callers. It puts off what a group asks for, and passes all else on, such as a timeout.

If a later Python calls it in another way, the group cuts the handlers as it would without this, and the job
says so; see `warning`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, Literal

from raftstate.models.queue.run.cancel.handlers import Handlers
from raftstate.models.queue.run.escaping import is_cancel
from raftstate.models.queue.run.raised import Task
from raftstate.models.queue.run.tasks import LINGER_S


class GroupShield:
    """Shields the tasks of one run. `may_go_on`: returns whether the run still waits for handlers."""

    def __init__(self, handlers: Handlers, may_go_on: Callable[[], bool]) -> None:
        self._handlers = handlers
        self._may_go_on = may_go_on
        self._shielded: set[Task] = set()
        self._put_off: set[Task] = set()

    def shield_tasks(self) -> None:
        """Shield the tasks that the handlers know by now."""
        for task in self._handlers.tasks - self._shielded:
            with suppress(AttributeError):  # a task of another class may refuse; then `warning` tells
                task.cancel = partial(self._cancel, task)  # type: ignore[method-assign]
                self._shielded.add(task)

    def close(self) -> None:
        """Shield no task any more."""
        while self._shielded:
            del self._shielded.pop().cancel

    def _cancel(self, task: Task, msg: Any = None) -> bool:
        role = _role_in_group(sys._getframe(1))
        if role is None or not (self._may_go_on() and self._handlers.is_undoing(task)):
            return type(task).cancel(task, msg)
        # The task that has the group ends its block by itself. A later cancel would hit what comes after it.
        if role == "member":
            if not self._put_off:
                asyncio.get_running_loop().call_soon(self._cancel_those_at_rest)
            self._put_off.add(task)
        return False

    def _cancel_those_at_rest(self) -> None:
        for task in list(self._put_off):
            if not (self._may_go_on() and self._handlers.is_undoing(task)):
                self._put_off.remove(task)
                type(task).cancel(task)
        if self._put_off:  # sooner than an ordinary wait would park the job
            asyncio.get_running_loop().call_later(LINGER_S / 2, self._cancel_those_at_rest)


def _role_in_group(frame: FrameType | None) -> Literal["member", "owner"] | None:
    """Return as what a task group cancels a task; None: no group does, or not because of the tidy cancel.

    A group within a step may cancel its owner, too. But the shielded tasks are members of no such group.
    """
    while frame is not None and (module := frame.f_globals.get("__name__", "")).startswith(
        ("asyncio.", __name__)
    ):
        if module == "asyncio.taskgroups":
            if frame.f_code.co_name == "_abort":
                return "member"
            errors = (each for each in frame.f_locals.values() if isinstance(each, BaseException))
            return "owner" if any(map(is_cancel, errors)) else None
        frame = frame.f_back
    return None
