"""Typed jobs that wait, with children, streams and stored errors. This module uses only 99c2b6cc's API.

Stored jobs replay these functions, and stored errors name these classes. So add programs, but don't change
or move the existing ones.

`main` takes the arguments `URL EFFECTS`, runs all jobs up to their waits, and ends by SIGKILL. Import this
module to call it, so that the errors' classes are not in `__main__`.
"""

from __future__ import annotations

import asyncio
import enum
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pydantic

import raftstate
from raftstate import AsyncJobContext, Client, Job, JobContext
from tests.compat.waits import LONG_S, TIMEOUT_S, DeclinedError, wait_for

T = TypeVar("T")


class Era(enum.Enum):
    """Whether a step ran before or after the upgrade."""

    BEFORE = "before"
    AFTER = "after"


@dataclass
class Receipt:
    """The result of each step. JSON has none of the types of its last three fields."""

    step: str
    era: Era
    price: Decimal = Decimal("9.90")
    day: date = date(2020, 2, 29)


class Order(pydantic.BaseModel):
    items: tuple[str, ...] = ()
    at_once: int | None = None


class Approval(pydantic.BaseModel):
    score: int


APPROVAL = raftstate.Topic("approval", Approval)


class Programs:
    """The definitions of all jobs.

    Each step appends its job's label, its name and its idempotency key to the file `effects`. Steps that fail
    do so only before the upgrade.
    """

    def __init__(self, effects: Path, era: Era) -> None:
        self._effects, self._era = effects, era
        define = raftstate.job(retries=0, keep=LONG_S, keep_dead=LONG_S)
        self.order, self.pack, self.grade = define(self.orders), define(self.packs), define(self.grades)
        self.catch, self.review = define(self.catches), define(self.reviews)
        self.pay, self.book = define(self.pays), define(self.books)
        self.talk = raftstate.job(retries=1, wait=0, keep=LONG_S)(self.talks)
        self.all = self.order, self.pack, self.grade, self.catch, self.review, self.pay, self.book, self.talk

    def _effect(self, label: str, name: str, error: Exception | None = None) -> Receipt:
        with self._effects.open("a") as file:
            file.write(f"{label}: {name}: {raftstate.idempotency_key()}\n")
        if error is not None and self._era is Era.BEFORE:
            raise error
        return Receipt(name, self._era)

    def _step(self, job: Any, name: str, error: Exception | None = None, **options: Any) -> Any:
        return job.with_options(**options).step(name, self._effect, label_of(job), name, error)

    def _words(self, label: str, name: str, hangs: bool = False) -> Iterator[str]:
        self._effect(label, name)
        yield f"{name} "
        if hangs and self._era is Era.BEFORE:
            time.sleep(TIMEOUT_S)
        yield self._era.value

    def _score(self, label: str) -> Approval:
        self._effect(label, "score")
        return Approval.model_validate({"score": "high" if self._era is Era.BEFORE else 1})

    async def orders(self, job: AsyncJobContext, order: Order) -> list[Receipt | int]:
        paid = await asyncio.gather(self._step(job, "charge"), self._step(job, "reserve"))
        await job.emit("packing", order.items)
        await job.progress(0.5)
        box = await job.call("box", self.pack, "box")
        packed = await job.map("pack", self.pack, order.items, at_once=order.at_once)
        await job.stream("thanks", self._async_words, label_of(job), "thanks")
        approval = await job.receive(APPROVAL, question="Ship it?", timeout=LONG_S)
        return [*paid, box, *packed, approval.score, await self._step(job, "ship")]

    async def _async_words(self, label: str, name: str) -> AsyncIterator[str]:
        for word in self._words(label, name):
            yield word

    def packs(self, job: JobContext, item: str) -> Receipt:
        job.stream("talk", self._words, label_of(job), "talk")
        if item == "paint":
            job.sleep("dry", LONG_S)
        return self._step(job, item, DeclinedError(code=7) if item == "knife" else None)

    def grades(self, job: JobContext, waits: bool) -> Approval:
        if waits:
            job.receive(APPROVAL)
        return job.step("score", self._score, label_of(job))

    def reviews(self, job: JobContext) -> Any:
        """The child dies, and this job gets the error only after the upgrade."""
        try:
            return job.call("grade", self.grade, True).score
        except pydantic.ValidationError as error:
            return describe(error)

    def catches(self, job: JobContext) -> list[Any]:
        found, label = [], label_of(job)
        for call in (
            lambda: self._step(job, "keep", DeclinedError(code=51), keep_errors=DeclinedError),
            lambda: self._step(job, "look up", KeyError("sku")),
            lambda: self._step(job, "charge", DeclinedError(code=52), retries=1, wait=0),
            lambda: job.step("score", self._score, label),
            lambda: job.call("knife", self.pack, "knife"),
            lambda: job.map("pack", self.pack, ["cup", "knife"]),
            lambda: job.call("grade", self.grade, False),
            lambda: job.receive(APPROVAL, timeout=0.01),
        ):
            try:
                found.append(call())
            except (raftstate.RaftstateError, KeyError, DeclinedError, pydantic.ValidationError) as error:
                found.append(describe(error))
        self._step(job, "refund")
        job.sleep("rest", LONG_S)
        return found

    def pays(self, job: JobContext) -> Receipt:
        busy = ConnectionError("the bank is busy")
        return self._step(job, "charge", busy, retries=1, wait=LONG_S, suspend_after=1)

    def books(self, job: JobContext) -> None:
        self._step(job, "book")
        try:
            job.sleep("rest", LONG_S)
        except raftstate.JobCancelled:
            self._step(job, "release")
            job.receive(APPROVAL)
            self._step(job, "refund")
            raise

    def talks(self, job: JobContext) -> list[str]:
        return [job.stream(name, self._words, job.id, name, name == "cut") for name in ("whole", "cut")]


def label_of(job: Any) -> str:
    """Return a job's id. For a child, return its parent's id and the name of the call."""
    return f"{job.parent.id}/{job.parent.name}" if job.parent else job.id


def describe(error: BaseException) -> list[Any]:
    """Return the class of an error, and the data that a handler reads."""
    if isinstance(error, pydantic.ValidationError):
        data: Any = [[each["type"], *each["loc"]] for each in error.errors()]
    elif isinstance(error, DeclinedError):
        data = [error.code, error.details]
    else:
        data = None if isinstance(error, raftstate.DeadlineError) else str(error)
    return [type(error).__name__, data]


def jobs(store: Client, programs: Programs) -> dict[str, Job]:
    """Return all jobs by their labels. The list may lack a job whose status changes meanwhile."""
    found = {label_of(job): job for each in programs.all for job in store.queue(each).jobs()}
    return dict(sorted(found.items()))


def work(url: str, definitions: Iterable[Any], meanwhile: Callable[[], T]) -> T:
    """Serve these definitions until a function returns. Return its result."""

    async def run() -> T:
        async with (
            raftstate.connect_async(url, timeout=60) as store,
            store.worker(*definitions, grace=TIMEOUT_S),
        ):
            return await asyncio.to_thread(meanwhile)

    return asyncio.run(run())


def fill(store: Client, url: str, programs: Programs) -> None:
    """Add all jobs, and run them until they wait or are dead. Then kill this process within a stream."""
    orders = store.queue(programs.order)
    orders.add(Order(items=("cup", "pen")), id="asking", owner="ann")
    orders.add(Order(items=("cup", "paint", "pen"), at_once=1), id="mapping", owner="bob")
    orders.add(Order(items=("cup", "knife")), id="dead of a child")
    answered = orders.add(Order(), id="answered")
    store.queue(programs.catch).add(id="caught", owner="ann")
    store.queue(programs.review).add(id="calling")
    store.queue(programs.pay).add(id="backing off")
    undoing = store.queue(programs.book).add(id="undoing")
    wanted = {
        **dict.fromkeys(["asking", "answered", "calling/grade"], "approval"),
        **dict.fromkeys(["caught", "undoing"], "rest"),
        "mapping": "pack",
        "mapping/pack[1]": "dry",
        "dead of a child": "dead",
        "calling": "grade",
        "backing off": "charge: before attempt 2",
    }
    list_jobs = partial(jobs, store, programs)
    work(url, programs.all, lambda: wait_for(list_jobs, wanted))
    undoing.cancel(tidy=True)
    list_jobs()["calling/grade"].send(APPROVAL, Approval(score=2))
    wanted = {"undoing": "approval", "calling/grade": "dead"}
    work(url, [programs.book, programs.grade], lambda: wait_for(list_jobs, wanted))
    answered.send(APPROVAL, Approval(score=3))
    orders.add(Order(), id="not begun")
    crashed = store.queue(programs.talk).add(id="crashed")
    with store.worker(programs.talk, ttl=2):
        next(event for event in crashed.events() if (event.source, event.kind) == ("cut", "token"))
        os.kill(os.getpid(), signal.SIGKILL)


def unblock(found: dict[str, Job]) -> None:
    """Give each job all that it needs to end."""
    for label in ("mapping/pack[1]", "caught", "backing off"):
        assert found[label].wake(), label
    assert found["dead of a child"].retry()
    for label in ("asking", "mapping", "dead of a child", "not begun", "undoing"):
        assert found[label].send(APPROVAL, Approval(score=5)), label


def read(store: Client, programs: Programs) -> dict[str, Any]:
    """Return what users see of each job, as JSON. None of it depends on the day of the test."""
    found = {
        label: {
            "job": [job.status, repr(job.data), job.owner, job.error, job.failed_step()],
            "waits": [[each.kind, each.name, each.question, each.until] for each in job.waiting_for],
            "children": sorted([each.name, each.queue, each.id] for each in job.children()),
            "steps": sorted([each.name, each.status] for each in job.timeline() if each.kind == "step"),
        }
        for label, job in jobs(store, programs).items()
        if label != "crashed"  # its claim runs out at any moment
    }
    return json.loads(json.dumps(found, default=str))


def main() -> None:
    """Run as the module's docstring describes."""
    url, effects = sys.argv[1:]
    with raftstate.connect(url, timeout=60) as store:
        fill(store, url, Programs(Path(effects), Era.BEFORE))
