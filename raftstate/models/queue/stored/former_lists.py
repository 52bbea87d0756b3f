"""The lists of a job whose record has `is_restricted` or `is_guarded`. No such record is written any more.

Its lists are those of `rows`, but three of them are named after its *list family*, "restricted" or "guarded":

    (family, ...)               in place of ("waiting", ...)
    (family + " with", ...)     in place of ("with", ...)
    (family + " by key", ...)   in place of ("by key", ...), with a copy of each job that may run

Any write of the job moves it to the usual lists, and `migrations.jobs` writes all that wait. Until then, no
worker sees it. But counts and listings must, and they write nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftstate.models.base.records import ListRow

if TYPE_CHECKING:
    from raftstate.models.queue.stored.record import JobRecord

FAMILIES = ("restricted", "guarded")
RUNNING = tuple(f"{family} with" for family in FAMILIES)
BY_KEY = tuple(f"{family} by key" for family in FAMILIES)


def renamed(job: JobRecord, rows: tuple[ListRow, ...]) -> tuple[ListRow, ...]:
    """Return the rows that list such a job by its status, given those of any other job."""
    family = "guarded" if job.is_guarded else "restricted"
    match rows[0]:
        case ("with", worker):
            return (f"{family} with", worker), *rows[1:]
        case ("waiting", "now", *order):
            return (family, "now", *order), (f"{family} by key", job.key_hash, *order)
        case ("waiting", *rest):
            return (family, *rest), *rows[1:]
    return rows


def without_family(job: JobRecord) -> JobRecord:
    """Return such a job in today's form. Each job of `send_or_add` was guarded."""
    return replace(job, is_restricted=False, is_guarded=False, has_mailbox=job.has_mailbox or job.is_guarded)
