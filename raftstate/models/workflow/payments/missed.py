"""Refuses a new payment while a workflow has one that this run has not come to.

A step stays a payment even if it has failed after it got its idempotency key. If a run misses one, a deploy
may have renamed it. But unlike a job, a workflow has no journal, and need not replay from its start. So these
payments don't count, because unchanged code may miss them, too:

- One that an earlier run has followed by a checkpoint or an event. The program may go on from there.
- One that ran beside other steps, or outside the task or thread of the claim's block. It may still come.
- One within a step that this run has passed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.steps.own import is_of_durable
from raftstate.models.workflow.steps import PaymentMark


class Outcome(NamedTuple):
    """A stored result or failed attempt. `mark`: None if it was stored without one."""

    name: str
    revision: int
    mark: PaymentMark | None


class MissedPayments:
    """The payments of a workflow's earlier runs.

    Args:
        what: the name of the workflow in messages.
        outcomes: those of all earlier runs.
        saved_at: the revision of the last checkpoint or event before this run.
    """

    def __init__(self, what: str, outcomes: Iterable[Outcome], saved_at: int) -> None:
        self._what = what
        self._revisions: dict[str, int] = {}
        self._known: set[str] = set()
        """The payments that are not new: a service has their keys already."""
        self._awaited: dict[str, Outcome] = {}
        self._refused_for: dict[str, tuple[str, ...]] = {}
        """Step -> the payments for which its last attempt was refused. A checkpoint doesn't lift that."""
        for each in sorted(outcomes, key=lambda each: each.revision):
            mark = each.mark or PaymentMark()
            self._revisions[each.name] = each.revision
            self._refused_for[each.name] = mark.missed
            if mark.is_keyless or (each.mark is None and is_of_durable(each.name)):
                continue
            self._known.add(each.name)
            if each.revision > saved_at and not mark.is_concurrent:
                self._awaited[each.name] = each

    def before(self, name: str, reached: Collection[str], active: Collection[str]) -> tuple[str, ...]:
        """Return the payments that keep a step from getting its key.

        `reached`: the steps that this run has called. `active`: those of them that still run.
        """
        if name in self._known:
            return ()
        self._awaited = {key: each for key, each in self._awaited.items() if key not in reached}
        missed = [each for each in self._refused_for.get(name, ()) if each not in reached]
        # A step without a mark may be an inner one, whose outer step was stored after it.
        has_unmarked = any(each.mark is None for each in self._awaited.values())
        passed = max(self._revisions.get(each, 0) for each in [*reached]) if has_unmarked else 0
        for each in self._awaited.values():
            if each.mark is None:
                is_passed = each.revision < passed
            else:
                is_passed = any(it == name or (it in reached and it not in active) for it in each.mark.outer)
            if not is_passed and each.name not in missed:
                missed.append(each.name)
        return tuple(missed[:3])

    def refusal(self, name: str, missed: tuple[str, ...]) -> FailedPreconditionError:
        """Return the error for a step that gets no key."""
        return FailedPreconditionError(
            f"step {name!r:.200} of {self._what} gets no idempotency key, because this code has not come to"
            f" the payment {' and '.join(f'{each!r:.200}' for each in missed)} of an earlier run, and may pay"
            " twice. If that step was renamed or moved, give it its old name and place. If this is another"
            f" payment, call run.step({missed[0]!r:.200}, lambda: None) before it"
        )
