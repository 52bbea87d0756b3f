"""Finds the jobs that are on hold. It explains why they are held, and how to release them."""

from __future__ import annotations

from raftstate._util.shell import command
from raftstate.errors import DataLossError
from raftstate.models.base.scan import read_keys
from raftstate.models.codec import codec
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import HELD, answers_to

_SAMPLE = 20


def hold_reason(job: JobRecord) -> str | None:
    """Return why a job is on hold, and what happens if it goes on; None: it is not on hold."""
    if job.hold is None:
        return None
    try:
        return str(codec.decode(job.hold.question))
    except DataLossError:
        return "The reason can't be read."


def answer_commands(queue: str, id: str, wait_name: str, words: str = "queue send") -> list[str]:
    """Return a command for each answer that lets a held job go on with the present code."""
    return [command(words, queue, id, HELD, str(answer).lower()) for answer in answers_to(wait_name)]


async def oldest_held(rows: JobRows) -> list[JobRecord]:
    """Return a sample of a queue's held jobs, the oldest first."""
    return await rows.of((await read_keys(rows.store, *rows.held, _SAMPLE)).kvs)
