"""Finds the jobs that are on hold. It explains why they are held, and how to release them."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from raftstate._util.shell import command
from raftstate.errors import DataLossError
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import ListReader, read_keys
from raftstate.models.codec import codec
from raftstate.models.queue import inbox
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import HELD, answers_to

_SAMPLE = 20
_AT_ONCE = 100
_PREFIX = "held: "


class HeldGroup(NamedTuple):
    """The jobs of a queue that are held for one reason, the oldest first. `question`: that of the oldest."""

    reason: str
    question: str
    answers: tuple[bool, ...]
    jobs: list[JobRecord]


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


async def held_groups(rows: JobRows) -> list[HeldGroup]:
    """Return all held jobs of a queue by their reasons, the largest group first."""
    by_name = defaultdict(list)
    async for page in ListReader(rows.store).pages(*rows.held):
        for job in await rows.of(page.kvs):
            if job.hold is not None:
                by_name[job.hold.name].append(job)
    groups = (
        HeldGroup(name.removeprefix(_PREFIX), hold_reason(jobs[0]) or "", answers_to(name), jobs)
        for name, jobs in by_name.items()
    )
    return sorted(groups, key=lambda group: -len(group.jobs))


async def answer_group(rows: JobRows, group: HeldGroup, answer: bool) -> list[str]:
    """Answer the jobs of a group that still ask the same question, and return their ids."""

    async def send(listed: JobRecord) -> bool:
        job: JobRecord | None = listed
        while job is not None and job.hold is not None and job.hold.name == _PREFIX + group.reason:
            if await inbox.answer(rows, job, job.hold, codec.encode(answer)):
                return True
            job = await rows.get(listed.id)
        return False

    results = await gather_in_batches(send, group.jobs, _AT_ONCE)
    return [job.id for job, is_sent in zip(group.jobs, results, strict=True) if is_sent]


async def oldest_held(rows: JobRows) -> list[JobRecord]:
    """Return a sample of a queue's held jobs, the oldest first."""
    return await rows.of((await read_keys(rows.store, *rows.held, _SAMPLE)).kvs)
