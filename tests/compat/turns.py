"""Jobs that get one run further in each turn, and a worker that takes such turns. Releases run this, too.

The stored samples of `with_turns` go on with these programs, so their steps must stay as they are.

A queue's name begins with its kind: "plain", "typed", "strict", or "scoped", which has `cancel_scope="job"`
on the side that knows it. A job's data are the name of its program and a label.

`main` reads the arguments of `act` from stdin, as one line of JSON for each call, and answers each.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import sys
from pathlib import Path
from typing import Any

import raftstate

TIMEOUT_S = 120
OPEN_WAITS = "flight", "hotel", "car"
"""Nobody sends to these. A job that waits for them gets a tidy cancel instead."""
RETRY_FROM = {
    "from_step": "pack",
    "from_step_in_gather": "load a",
    "other_way": "choose",
    "child_dropped": "pay",
}
HELD = "raftstate.held"
LONG = "x" * 100
KEEP = dict.fromkeys(("keep", "keep_dead"), 90 * 365 * 86_400)
"""The jobs of the stored samples must not expire."""


class Programs:
    """One run of a job. Each public method is a program, which dies at most once and has at most five runs.

    The file with the job's label has a line `TURN NAME` for each effect.
    """

    def __init__(self, job: Any, data: list[Any], queue: str, effects: Path, turn: int) -> None:
        self._job, self._data, self._queue, self._turn = job, data, queue, turn
        self._file = effects / f"{queue} {data[1]}"

    def _note(self, name: str) -> int:
        """Record an effect. Return how often it has happened."""
        with self._file.open("a") as file:
            file.write(f"{self._turn} {name}\n")
        return [line.partition(" ")[2] for line in self._file.read_text().splitlines()].count(name)

    async def _step(self, name: str, fails: bool = False, after: asyncio.Event | None = None) -> int:
        """Run a step. One that fails does so only once, so a lost error changes the job's way."""

        async def effect() -> int:
            count = self._note(name)
            if after is not None:
                await after.wait()
            if fails and count == 1:
                raise ValueError(name)
            return count

        return await self._job.step(name, effect)

    async def _wait(self, name: str) -> None:
        await self._job.receive(name if self._queue.startswith("plain") else raftstate.Topic(name, int))

    async def _rest(self) -> None:
        """Give each side a replay of all that came before."""
        for number in (1, 2):
            await self._wait(f"rest {number}")
            await self._step(f"after {number}")

    async def _load_backwards(self, fails: bool = False) -> list[str]:
        """Ask for a and then for b. Return the order of their outcomes, in which b is first at first."""
        order, has_b = [], asyncio.Event()

        async def load(item: str, after: asyncio.Event | None) -> None:
            try:
                await self._step(f"load {item}", fails, after)
            except ValueError:
                follows = f"refund {item}"
            else:
                follows = f"save {item}"
            order.append(item)
            has_b.set()
            await self._step(follows)

        await asyncio.gather(load("a", has_b), load("b", None))
        self._note(f"saw {''.join(order)}")
        return order

    async def straight(self) -> None:
        await self._step("charge")
        await self._job.sleep("pause", 0)
        await self._rest()

    async def gathers(self) -> None:
        await self._load_backwards()
        await self._rest()

    async def follows_order(self) -> None:
        for item in await self._load_backwards():
            await self._step(f"pay {item}")
            await self._wait(f"paid {item}")
        await self._rest()

    async def two_errors(self) -> None:
        await self._load_backwards(fails=True)
        await self._rest()

    async def parallel_waits(self) -> None:
        async def branch(item: str) -> None:
            await self._step(f"ask {item}")
            await self._wait(f"answer {item}")
            await self._step(f"save {item}")

        await asyncio.gather(branch("a"), branch("b"))
        await self._rest()

    async def task_group(self) -> None:
        has_begun = asyncio.Event()

        async def hang() -> None:
            self._note("cut")
            has_begun.set()
            await asyncio.Future()

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._job.step("cut", hang))
                group.create_task(self._step("ship", fails=True, after=has_begun))
        except* ValueError:
            await self._step("refund")
        await self._rest()

    async def _ship_or_refund(self) -> None:
        try:
            await self._step("ship", fails=True)
        except ValueError:
            await self._step("refund")

    async def refunds_and_waits(self) -> None:
        await self._ship_or_refund()
        await self._wait("refunded")
        await self._step("mail", fails=True)
        await self._rest()

    async def refunds_and_fails(self) -> None:
        await self._ship_or_refund()
        await self._step("mail", fails=True)
        await self._rest()

    async def inner_steps(self) -> None:
        async def outer() -> None:
            self._note("outer")
            await self._step("charge")
            await self._ship_or_refund()

        await self._job.step("outer", outer)
        await self._rest()

    async def children(self) -> None:
        started = [
            await self._job.start(name, self._queue, [name, f"{self._data[1]}.{name}"])
            for name in ("good_child", "bad_child")
        ]
        try:
            await self._job.join("all", started)
        except ValueError:
            await self._step("refund")
        await self._rest()

    async def good_child(self) -> None:
        await self._step("pack")
        await self._wait("packed")

    async def bad_child(self) -> None:
        await self._step("pack", fails=True)

    async def tidy_cancel(self) -> None:
        await self._step("book")
        cancel = raftstate.JobCancelledError if self._queue.startswith("plain") else raftstate.JobCancelled
        try:
            await asyncio.gather(*map(self._wait, OPEN_WAITS))
        except cancel:
            await self._step("release")
            await self._rest()
            raise

    async def again(self) -> None:
        number = len(self._data) - 2
        await self._job.step("tick", self._note, f"tick {number}")
        await self._wait("go")
        if number < 2:
            await self._job.again([*self._data, number])

    async def dies(self) -> None:
        await self._step("charge")
        await self._step("pack")
        await self._step("ship", fails=True)
        await self._rest()

    from_step = dies

    async def dies_in_gather(self) -> None:
        await self._load_backwards()
        await asyncio.gather(self._step("pack"), self._step("ship", fails=True))
        await self._rest()

    async def from_step_in_gather(self) -> None:
        await self._load_backwards()
        await self._step("ship", fails=True)
        await self._rest()

    async def other_way(self) -> None:
        """The retry from a step gives that another result."""
        if await self._step("choose") == 1:
            await self._step("by air", fails=True)
        await self._step("by sea")
        await self._rest()

    async def long_names(self) -> None:
        await self._job.step(f"{LONG} charge", self._note, "charge")
        await self._wait(f"{LONG} wait")
        await self._rest()

    async def _pay_by_child(self, program: str) -> None:
        child = await self._job.start("pay", self._queue, [program, f"{self._data[1]}.pay"])
        await self._job.join("paid", [child])

    async def child_dies(self) -> None:
        await self._pay_by_child("fails_with_key")

    async def child_dropped(self) -> None:
        await self._pay_by_child("notes_key")
        await self._step("ship", fails=True)

    async def notes_key(self, fails: bool = False) -> None:
        def charge() -> None:
            self._note(f"saw {raftstate.idempotency_key()}")
            if self._note("charge") == 1 and fails:
                raise ValueError

        await self._job.step("charge", charge)

    async def fails_with_key(self) -> None:
        await self.notes_key(fails=True)

    async def inserted(self) -> None:
        """A deploy puts a wait before recorded calls, so the job parks with a former order."""
        if self._turn:
            await self._wait("audit")
        await self._step("charge")
        await self.follows_order()

    async def swapped(self) -> None:
        """In turn 2, a deploy gives the name of a finished step to other arguments."""
        await asyncio.gather(self._step("load"))
        for number, item in enumerate("xy" if self._turn < 2 else "yx"):
            await self._job.step(f"pay {number}", self._note, f"pay {item}")
            await self._wait(f"paid {number}")
            await self._wait(f"booked {number}")

    async def renamed(self) -> None:
        await self._step("bill" if self._turn else "charge")
        await self._rest()

    async def changed(self) -> None:
        """A deploy removes a wait, which `strict=True` allows."""
        if not self._turn:
            await self._job.sleep("pause", 0)
        await self._step("charge")
        await self._wait("charged")
        await self._step("ship", fails=True)
        await self._rest()


async def _unblock(job: Any, seen: dict[str, Any]) -> None:
    """Let a job have its next run. Note in `seen` what this code reads of a dead one."""
    program, label, *_ = job.data
    names = [wait.name for wait in job.waiting_for if wait.kind == "message"]
    if job.status == "dead" and job.parent is None:
        seen[label] = {"timeline": [[each.kind, each.name, each.status] for each in await job.timeline()]}
        from_step = {"from_step": RETRY_FROM[program]} if program in RETRY_FROM else {}
        if hasattr(job, "retry_plan"):
            plan = await job.retry_plan(**from_step)
            seen[label]["plan"] = [[*plan.again], [*plan.kept], [*plan.obstacles]]
        assert await job.retry(**from_step)
    elif set(names) == set(OPEN_WAITS):
        assert await job.cancel(tidy=True)
    else:
        for name in set(names) - set(OPEN_WAITS):
            assert await (job.send(HELD, True) if name.startswith("held: ") else job.send(name, 1))


async def _act(store: Any, action: str, name: str, effects: Path, turn: int) -> dict[str, Any]:
    async def run(job: Any, data: list[Any]) -> None:
        await getattr(Programs(job, data, name, effects, turn), data[0])()

    async def run_plain(job: Any) -> None:
        await run(job, job.data)

    seen: dict[str, Any] = {}
    if action == "unblock":
        await asyncio.gather(*[_unblock(job, seen) async for job in store.queue(name).jobs()])
    elif name.startswith("plain"):
        await store.queue(name, retries=0, **KEEP).work(run_plain, until_empty=True)
    else:
        is_scoped = (
            name.startswith("scoped") and "cancel_scope" in inspect.signature(raftstate.job).parameters
        )
        scope: dict[str, Any] = {"cancel_scope": "job"} if is_scoped else {}
        define = raftstate.job(name=name, retries=0, strict=name.startswith("strict"), **scope, **KEEP)
        await store.work(define(run), until_empty=True)
    return seen


def act(action: str, url: str, effects: str, turn: int, queues: list[str]) -> dict[str, Any]:
    """For some queues, "unblock" the jobs, or "work" until none can go on.

    Return what was read of the dead jobs before their retry, by queue and label.
    """

    async def act_on_all() -> list[dict[str, Any]]:
        async with raftstate.connect_async(url, timeout=60) as store, asyncio.timeout(TIMEOUT_S):
            return await asyncio.gather(*(_act(store, action, name, Path(effects), turn) for name in queues))

    return dict(zip(queues, asyncio.run(act_on_all()), strict=True)) if queues else {}


def add(url: str, queues: dict[str, list[str]]) -> None:
    """Add to each queue a job for each of its programs."""
    with raftstate.connect(url, timeout=60) as store:
        for name, programs in queues.items():
            for program in programs:
                store.queue(name).add([program, program], id=program)


def _end_beside_parked_jobs() -> None:
    """Let `until_empty` of 0.8.0 end a turn although jobs that this code has parked wait for a message.

    It takes those for delayed jobs, as `docs/upgrading.md` says. This changes nothing else of a worker.
    """
    from raftstate.models.queue.stored.rows import NEVER_MS, JobRows

    released = inspect.getattr_static(JobRows, "busy_spans")

    def busy_spans(rows: Any) -> list[tuple[bytes, bytes]]:
        timed = rows.key("waiting", "later"), rows.key("waiting", "later", NEVER_MS)
        _, *others = released.fget(rows)
        return [timed, rows.span("waiting", "now"), *others]

    JobRows.busy_spans = property(busy_spans)


def main() -> None:
    """Run as the module's docstring describes, with 0.8.0."""
    _end_beside_parked_jobs()
    print(raftstate.__file__, flush=True)
    for line in sys.stdin:
        print(json.dumps(act(*json.loads(line))), flush=True)
