"""Gives children and scheduled runs an identity that is the same after a restore.

A job's idempotency keys derive from its queue, id, `created_ms` and generation. A restored
store adds the children and runs that came after the backup once more, and they must get the same keys. So
their ids and their `created_ms` derive from what the backup holds:

    a child            the hash of its parent's identity, its name and its drops; its parent's `created_ms`
    a scheduled run    its schedule's id with the due time; the due time

So `created_ms`, which also sorts the rows of lists, is earlier than the add. `JobRecord.added_ms` has the
true time, and `by_age` sorts by that.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from hashlib import blake2b

from raftstate.models.base.tuples import Element, pack

RANDOM_ID = re.compile(r"[0-9a-f]{16}")
_CHILD_ID = re.compile(r"[0-9a-f]{18}")
"""Random ids have 16 digits, so a list can tell the two apart without reading records."""
_RUN_ID = re.compile(r"(.*)@\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", re.DOTALL)
"""The runs of `run_now` have a fraction of a second."""


def child_id(parent: tuple[Element, ...], name: str, drops: int) -> str:
    """Return a child's id. `parent`: its identity. `drops`: how often a retry has dropped this name."""
    # Backups outlast releases, so this formula must stay.
    return blake2b(pack((*parent, name, drops)), digest_size=9).hexdigest()


def run_id(schedule_id: str, due_ms: int) -> str:
    """Return the id of the job that a schedule adds for a time."""
    return f"{schedule_id}@{datetime.fromtimestamp(due_ms // 1_000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def extra_run_id(schedule_id: str, now_us: int) -> str:
    """Return the id of a job that `run_now` adds. No time of the schedule has this id."""
    return f"{run_id(schedule_id, now_us // 1_000).removesuffix('Z')}.{now_us % 1_000_000:06}Z"


def schedule_id_in(id: str) -> str | None:
    """Return the id of a run's schedule; None: this is not the id of a run."""
    match = _RUN_ID.fullmatch(id)
    return None if match is None else match[1]


def may_be_backdated(id: Element) -> bool:
    """Return whether a job may have been added after its `created_ms`. `id`: as it appears in keys."""
    if not isinstance(id, str):
        return True
    return len(id) > 16 and bool(_CHILD_ID.fullmatch(id) or _RUN_ID.fullmatch(id))
