"""Implements `strict=True`, which detects that a job's code no longer matches its stored calls.

A new call is refused while the job has stored calls that this run has not made ("asked for"). A renamed step
would otherwise do its work again. Before it refuses, the `journal` gives other tasks time to make those
calls.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.records import id_component
from raftstate.models.queue.run.raised import Made
from raftstate.models.queue.timeline.history import NEVER, Call, History, Moment, format_names


class StrictOrder:
    """The check for one run.

    Args:
        history: the job's calls.
        asked: the names of the run's calls so far.
        is_optional: returns whether a call may have depended on an outcome that is gone.
        what: the job's name in messages.
    """

    def __init__(
        self, history: History, asked: Container[str], is_optional: Callable[[str], bool], what: str
    ) -> None:
        self._is_optional = is_optional
        self._history = history
        self._asked = asked
        self._what = what
        self._begun: set[str] = set()
        """The names of the calls without stored outcomes that have come to `refusal` in this run. A step that
        is cancelled again is not among them.
        """
        # A replay skips inner steps. And after a retry from a step, the code may go another way.
        self._unasked = [
            call
            for call in history.in_order()
            if (call.last("step") or not call.is_step)
            and call.outer is None
            and (history.retried is None or call.began > history.retried)
        ]

    def refusal(self, calls: Collection[Made]) -> FailedPreconditionError | None:
        """Return the error for the first of these new calls that must not begin; None if all may begin."""
        self._begun.update(call.name for call in calls)
        return next(filter(None, map(self._refusal_of, calls)), None)

    def _refusal_of(self, new: Made) -> FailedPreconditionError | None:
        if not self._unasked or new.kind == "again" or id_component(new.name, "step") in self._history.calls:
            return None
        # A polling loop may skip a wait that has got nothing. Only a wait of its kind can be its new name.
        names = [
            call.name
            for call in self._find_unasked()
            if call.last("child")
            or call.wait is None
            or call.wait.value is not None
            or call.wait.kind == new.kind
        ]
        if not names:
            return None
        return FailedPreconditionError(
            f"{new.name!r:.80} of {self._what} is new, but this code has not asked for what is stored under"
            f" {format_names(names)}. If a call was renamed or moved, give it its old name or place. If this"
            " is meant, retry the job from the old name, or run it without strict=True",
            field="strict",
        )

    def _find_unasked(self) -> list[Call]:
        """Return the stored calls that this run should have asked for by now."""
        asked = self._asked
        left = [call for call in self._unasked if call.name not in asked and call.map_name not in asked]
        left = [
            call
            for call in left
            if not self._is_optional(call.name) and not self._is_optional(call.map_name or call.name)
        ]
        calls = self._history.calls.values() if left else ()
        steps = [it for it in calls if it.is_step and it.name in (asked if it.last("step") else self._begun)]
        spans = [(step.began, end) for step in steps if (end := optional_until(step)) is not None]
        self._unasked = [call for call in left if not any(start <= call.began < end for start, end in spans)]
        return self._unasked


def optional_until(step: Call) -> Moment | None:
    """Return the end of the period, from a step's start, whose calls a replay may skip; None: there is none.

    If the step did not succeed in its first run, those calls may belong to the handler of its error or its
    timeout. If the step is stored without its beginning, they may have been nested in it.
    """
    if (result := step.last("step")) is None:
        return NEVER
    return result.moment if step.is_estimated or result.moment.run != step.began.run else None
