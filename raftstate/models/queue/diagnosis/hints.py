"""Finds out why jobs make no progress: they are on hold, their queue has no worker or is paused, a wrong
clock has delayed them, or nobody reads their messages.

A search reads only a sample of a large tree or queue, so it may miss something. It never raises: after a
missing permission, an outage or its time limit, it returns the hints that it has found so far.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from typing import Literal, get_args

import msgspec

from raftstate._util.shell import command
from raftstate.errors import RaftstateError
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import has_keys, read_keys
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element
from raftstate.models.queue.diagnosis import pushed
from raftstate.models.queue.diagnosis.held import answer_commands, hold_reason, oldest_held
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import ENDED, WHOLE_QUEUE, JobRecord
from raftstate.models.queue.stored.rows import WAITING, JobRows
from raftstate.models.queue.stored.wait_keys import JobKeys, StepRow, below
from raftstate.models.queue.stored.wait_record import SET_ASIDE, JobLink, Parent

Stall = Literal["no worker", "paused"]
Kind = Literal["held", "cancel", Stall, "clock", "unread", "never read"]
_KINDS = get_args(Kind)

_JOBS_MAX = 20
"""How many jobs of a tree a search reads."""
_LINKS_MAX = 100
_CHILDREN_PER_QUEUE = 2
_MESSAGES_MAX = 1_000
_TOPICS_MAX = 5
_DUE_MAX = 100
"""How many jobs of each list a search of a stalled queue checks for a cancel."""
_PARENTS_MAX = 2
"""How many trees the search of a queue looks into."""
_DELAYED_PAGE = 20
"""The sample of delayed jobs in which a job's search looks for the first job of its group."""
STALLS: dict[Stall, tuple[str, str]] = {
    "no worker": ("has no worker", "start a worker for it (raftstate queue work)"),
    "paused": ("is paused", "resume it (raftstate queue resume)"),
}
"""The state of the queue, and what to do."""


class Hint(msgspec.Struct, frozen=True):
    """Why work does not move.

    `kind`: "held" if a job is on hold after a deploy, "cancel" if it was cancelled and no worker runs its
    handlers, "clock" if a clock that was ahead has delayed it, "unread" if a job that waits has unread
    messages, and "never read" if it has ended with them.
    `queue`, `id`: where the cause is; without an id, it is the whole queue. `found`, `advice`: for people.
    `topics`: the unread messages, counted by topic.
    """

    kind: Kind
    queue: str
    id: str | None
    found: str
    advice: str
    topics: dict[str, int] = {}

    def __str__(self) -> str:
        return f"{self.found[0].upper()}{self.found[1:]}; {self.advice}"


def hints_for_hold(rows: JobRows, job: JobRecord, subject: str) -> list[Hint]:
    """Return the hint for a job that is on hold, or none. This reads nothing. `subject`: the job's name."""
    reason = hold_reason(job)
    if job.hold is None or reason is None:
        return []
    queue = str(rows.name)
    commands = " or ".join(f"({each})" for each in answer_commands(queue, job.id, job.hold.name))
    advice = f"roll back the deploy, or let the job go on with this code {commands}"
    return [Hint("held", queue, job.id, f"{subject} is held: {reason.removesuffix('.')}", advice)]


async def hints_for_job(rows: JobRows, job: JobRecord, limit_s: float) -> list[Hint]:
    """Return hints about a job and its descendants: see `Hint.kind`. Ends in `limit_s`."""
    search = _Search()
    return await search.run(limit_s, search.tree(rows, job, "it"))


async def hints_for_queue(rows: JobRows, sample: int, limit_s: float) -> list[Hint]:
    """Return hints about the jobs of a queue. Takes `limit_s` at most.

    `sample`: how many jobs to search for unread messages: of those that have waited longest for a message,
    and of those that were done last. It is also the size of the pages of `pushed.sample_ahead`.
    """
    search = _Search()
    return await search.run(limit_s, search.queue(rows, sample))


async def stall_of(rows: JobRows, *, may_be_paused: bool = True) -> Stall | None:
    """Return why no job of a queue begins; None: they can."""
    if may_be_paused and (await rows.read_limits()).paused:
        return "paused"
    return None if await has_keys(rows.store, *rows.live_workers) else "no worker"


def distinct(hints: Iterable[Hint]) -> list[Hint]:
    """Return the hints of several searches, with one for each cause. Holds and stalls come first."""
    found: dict[tuple[str, str, str | None], Hint] = {}
    for each in sorted(hints, key=lambda each: (_KINDS.index(each.kind), each.queue, each.id or "")):
        found.setdefault((each.kind, each.queue, None if each.kind in STALLS else each.id), each)
    return list(found.values())


class _Search:
    def __init__(self) -> None:
        self._hints: list[Hint] = []
        self._checked_queues: set[tuple[Element, bool]] = set()
        """The queues that were checked for a stall. One hint for each is enough."""
        self._jobs_left = _JOBS_MAX

    async def run(self, limit_s: float, work: Awaitable[None]) -> list[Hint]:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await _run_all([work])
        return distinct(self._hints)

    # ---- a queue

    async def queue(self, rows: JobRows, sample: int) -> None:
        # This comes first, because its hint covers the children in this queue.
        await _run_all([self._check_held_jobs(rows), self._check_due_jobs(rows)])
        spans = rows.span("parked", "message"), rows.kept("done")
        inboxes = [self._check_inboxes(rows, span, sample) for span in spans]
        clocks = self._check_times(rows, "cron", sample), self._check_times(rows, "later", sample)
        await _run_all([*inboxes, *clocks, self._check_rates(rows, sample), self._check_parents(rows)])

    async def _check_held_jobs(self, rows: JobRows) -> None:
        """Add one hint for the oldest. A deploy may hold thousands of jobs for the same reason."""
        for job in (await oldest_held(rows))[:1]:
            count = (await rows.store.range(*rows.held, limit=1, keys_only=True)).count
            others = f", the oldest of {count:,} such jobs," if count > 1 else ""
            self._hints += hints_for_hold(rows, job, rows.name_of(job.id) + others)

    async def _check_due_jobs(self, rows: JobRows) -> None:
        if (stall := await self._find_stall(rows)) is None:
            return
        spans = [rows.span(name, "now") for name in WAITING]
        for name in WAITING:
            spans += [(rows.key(name, when), rows.key(name, when, now_ms())) for when in ("later", "cron")]
        if stall == "no worker":  # only another worker takes over the jobs of a dead one
            spans += rows.spans_of("running")
        pages = await asyncio.gather(*(rows.store.range(*span, limit=1, keys_only=True) for span in spans))
        if count := sum(page.count for page in pages):
            self._add_stall(stall, rows, None, "1 job is" if count == 1 else f"{count:,} jobs are")
            await self._check_cancels(stall, rows, spans)

    async def _check_cancels(self, stall: Stall, rows: JobRows, spans: list[tuple[bytes, bytes]]) -> None:
        """Add one hint for the due jobs whose handlers have yet to run."""
        pages = await asyncio.gather(*(read_keys(rows.store, *span, _DUE_MAX) for span in spans))
        ids = [rows.elements(row.key)[-1] for page in pages for row in page.kvs]
        marks = await asyncio.gather(*(rows.store.get(JobKeys(rows.key("of", id), 0).tidy) for id in ids))
        cancelled = [id for id, mark in zip(ids, marks, strict=True) if mark is not None]
        if cancelled and (row := await rows.store.get(rows.key("record", cancelled[0]))) is not None:
            id = rows.decode(row.value, row.mod_revision).id
            at_least = "at least " * any(page.more for page in pages)
            others = f", one of {at_least}{len(cancelled):,} such jobs," if cancelled[1:] else ""
            self._add_cancel(stall, rows, id, rows.name_of(id) + others)

    async def _check_inboxes(self, rows: JobRows, span: tuple[bytes, bytes], sample: int) -> None:
        async def inbox(key: bytes) -> None:
            id = rows.elements(key)[-1]
            # Few jobs have messages, so their records are read last.
            if not await has_keys(rows.store, *rows.span("of", id, "message")):
                return
            if (row := await rows.store.get(rows.key("record", id))) is not None:
                job = rows.decode(row.value, row.mod_revision)
                await self._check_unread(rows, job, rows.name_of(job.id))

        page = await read_keys(rows.store, *span, sample)
        await _run_all(inbox(row.key) for row in page.kvs)

    async def _check_parents(self, rows: JobRows) -> None:
        page = await rows.store.range(*rows.span("parked", "children"), limit=_PARENTS_MAX, skip_count=True)
        parents = await rows.of(page.kvs)
        await _run_all(self._check_children(rows, job, rows.name_of(job.id)) for job in parents)

    # ---- a job

    async def tree(self, rows: JobRows, job: JobRecord, subject: str) -> None:
        """Check a job and its descendants. `subject`: the job's name in the hints."""
        self._hints += hints_for_hold(rows, job, subject)
        checks = self._check_due_job, self._check_time, self._check_unread, self._check_children
        await _run_all(check(rows, job, subject) for check in checks)

    async def _check_due_job(self, rows: JobRows, job: JobRecord, subject: str) -> None:
        if job.status in ENDED or (job.status != "running" and job.due_ms > now_ms()):
            return
        stall = await self._find_stall(rows, may_be_paused=job.status != "running")
        if stall is None:
            return
        if await rows.store.get(rows.keys_of(job).tidy) is not None:
            self._add_cancel(stall, rows, job.id, subject)
        else:
            self._add_stall(stall, rows, job.id, f"{subject} is")

    async def _check_children(self, rows: JobRows, job: JobRecord, subject: str) -> None:
        async def child(link: JobLink) -> None:
            child_rows = rows.of_queue(link.queue)
            if (found := await child_rows.get(link.id)) is not None and found.is_under_way:
                await self.tree(child_rows, found, _name_of_child(link.name, subject))

        async def held_child(queue: str) -> None:
            child_rows = rows.of_queue(queue)
            for each in await oldest_held(child_rows):
                if each.parent and each.parent == Parent(
                    str(rows.name), job.id, job.generation, each.parent.name
                ):
                    self._hints += hints_for_hold(child_rows, each, _name_of_child(each.parent.name, subject))
                    return

        if self._jobs_left and any(each.kind == "children" for each in job.waits):
            links = (await _open_children(rows, job))[: self._jobs_left]
            self._jobs_left -= len(links)
            await _run_all(map(child, links))
            # The links are a sample, and would miss one held child among the many of a `map`.
            await _run_all(map(held_child, {link.queue for link in links}))

    async def _check_unread(self, rows: JobRows, job: JobRecord, subject: str) -> None:
        wanted = sorted({each.topic for each in job.waits if each.topic is not None})
        if job.hold is not None or (not wanted and job.status not in ENDED):
            return  # a message may come before the job waits for it
        span = below(rows.keys_of(job).messages)
        page = await read_keys(rows.store, *span, _MESSAGES_MAX)
        names = (rows.elements(row.key)[-2] for row in page.kvs)
        topics = Counter(each if isinstance(each, str) else "(a long topic)" for each in names)
        if not topics:
            return
        counts = [f"{count:,} on {topic!r:.80}" for topic, count in topics.most_common(_TOPICS_MAX)]
        has_more = page.more or len(topics) > _TOPICS_MAX
        listed = ", ".join(counts) + (", and more" if has_more else "")
        if wanted:
            waited = " and ".join(f"{each!r:.80}" for each in wanted[:_TOPICS_MAX])
            found = f"{subject} waits for {waited}, and has unread messages: {listed}"
            advice = "if a topic is misspelled, send the message again (raftstate queue send)"
        else:
            found = f"{subject} has ended with unread messages: {listed}"
            advice = "see what was sent (raftstate queue timeline), and check the sender's topics"
        if all(topic.endswith(SET_ASIDE) for topic in topics):
            advice = "they had a wrong type. See why (raftstate queue timeline), and send corrected ones"
        kind: Kind = "unread" if wanted else "never read"
        self._hints.append(Hint(kind, str(rows.name), job.id, found, advice, dict(topics)))

    # ---- wrong clocks

    async def _check_times(self, rows: JobRows, section: Literal["cron", "later"], sample: int) -> None:
        """Add one hint for each cause. A worker with a wrong clock may have delayed thousands of jobs."""
        found = await pushed.pushed_jobs(rows, section, sample)
        for cause in dict.fromkeys(each.cause for each in found):
            alike = [each for each in found if each.cause == cause]
            self._add_pushed(rows, alike, rows.name_of(alike[0].job.id))

    async def _check_rates(self, rows: JobRows, sample: int) -> None:
        page = await rows.store.range(*rows.span("starts"), limit=sample, skip_count=True)
        await self._check_starts(rows, page.kvs)

    async def _check_time(self, rows: JobRows, job: JobRecord, subject: str) -> None:
        if (own := pushed.as_pushed(job)) is not None:
            self._add_pushed(rows, [own], subject)
        elif job.status == "waiting" and job.turn:  # no row names the first job of a group
            for each in await pushed.pushed_jobs(rows, "later", _DELAYED_PAGE):
                if each.job.group == job.group:
                    self._add_pushed(rows, [each], rows.name_of(each.job.id))
        elif job.status == "waiting" and job.due_ms <= now_ms():
            starts = [await rows.store.get(rows.key("starts", each)) for each in {WHOLE_QUEUE, job.key_hash}]
            await self._check_starts(rows, list(filter(None, starts)))

    async def _check_starts(self, rows: JobRows, starts: Sequence[Row]) -> None:
        texts = pushed.explain_rate(rows, await rows.read_limits(), starts) if starts else None
        if texts is not None:
            self._hints.append(Hint("clock", str(rows.name), None, *texts))

    def _add_pushed(self, rows: JobRows, alike: list[pushed.Pushed], subject: str) -> None:
        texts = pushed.explain_jobs(rows, alike, subject)
        self._hints.append(Hint("clock", str(rows.name), alike[0].job.id, *texts))

    # ---- stalls

    async def _find_stall(self, rows: JobRows, *, may_be_paused: bool = True) -> Stall | None:
        """Return why no job of a queue begins. None: they can, or this search has asked before."""
        if (rows.name, may_be_paused) in self._checked_queues:
            return None
        self._checked_queues.add((rows.name, may_be_paused))
        return await stall_of(rows, may_be_paused=may_be_paused)

    def _add_stall(self, stall: Stall, rows: JobRows, id: str | None, subject: str) -> None:
        state, advice = STALLS[stall]
        found = f"{subject} due in queue {rows.name!r:.80}, which {state}"
        self._hints.append(Hint(stall, str(rows.name), id, found, advice))

    def _add_cancel(self, stall: Stall, rows: JobRows, id: str, subject: str) -> None:
        state, advice = STALLS[stall]
        found = f"{subject} was cancelled, but has not undone its work: queue {rows.name!r:.80} {state}"
        at_once = command("queue cancel --no-tidy", str(rows.name), id)
        advice += f", or end the job without its handlers ({at_once})"
        self._hints.append(Hint("cancel", str(rows.name), id, found, advice))


def _name_of_child(name: str, parent: str) -> str:
    return f"its child {name!r:.80}" if parent == "it" else f"child {name!r:.80} of {parent}"


async def _open_children(rows: JobRows, job: JobRecord) -> list[JobLink]:
    """Return some children that have not ended: those that the job is parked on, and a few of each queue."""
    keys = rows.keys_of(job)
    store = rows.store
    awaited = [store.get(keys.named(StepRow.CHILD, each.child)) for each in job.waits if each.child]
    awaited_rows, page = await asyncio.gather(
        asyncio.gather(*awaited),
        store.range(*below(keys.of_run(StepRow.CHILD)), limit=_LINKS_MAX, skip_count=True),
    )
    links = [link_in(row) for row in awaited_rows if row is not None]
    taken = Counter[str]()
    if page.kvs:
        last = keys.of_run(StepRow.CHILD_OUTCOME, rows.elements(page.kvs[-1].key)[-1])
        start = keys.of_run(StepRow.CHILD_OUTCOME)
        outcomes = await store.range(start, last + b"\x00", limit=_LINKS_MAX, keys_only=True, skip_count=True)
        ended = {row.key for row in outcomes.kvs}
        for link in map(link_in, page.kvs):
            if (
                keys.named(StepRow.CHILD_OUTCOME, link.name) not in ended
                and taken[link.queue] < _CHILDREN_PER_QUEUE
            ):
                taken[link.queue] += 1
                links.append(link)
    return list(dict.fromkeys(links))


async def _run_all(parts: Iterable[Awaitable[None]]) -> None:
    """Run parts of a search concurrently. An error of the store ends only the part that gets it."""

    async def ignoring_errors(work: Awaitable[None]) -> None:
        with suppress(RaftstateError):
            await work

    await asyncio.gather(*map(ignoring_errors, parts))
