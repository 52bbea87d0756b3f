"""Jobs with interrupted steps and warnings, and children with time rows. This uses only 445a29ab's API.

Stored jobs replay these functions. So add programs, but don't change the existing ones.

`main` takes the arguments `URL EFFECTS`, runs all jobs up to their waits, and ends by SIGKILL.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import raftstate
from raftstate import AsyncJobContext, Client, JobContext
from tests.compat.lasting import steps, work
from tests.compat.waits import LONG_S
from tests.support.waiting import until_async

GO = raftstate.Topic("go", int)


class Programs:
    """The definitions of all jobs. Each step appends a line to the file `effects`."""

    def __init__(self, effects: Path) -> None:
        self._effects = effects
        self.has_charge = False
        """True: the code from before the deploy that has removed this step, which never ends."""
        define = raftstate.job(wait=0, keep=LONG_S, keep_dead=LONG_S)
        self.all = [define(each) for each in (self.books, self.pages, self.bills, self.sales)]
        self.book, self.page, self.bill, self.sale = self.all

    def _effect(self, text: str) -> None:
        with self._effects.open("a") as file:
            file.write(f"{text}\n")

    async def _charge(self) -> None:
        self._effect("charge")
        await asyncio.Event().wait()

    def _audit(self) -> None:
        self._effect("audit")
        raise raftstate.NonRetryableError("refused")

    def books(self, job: JobContext) -> None:
        for number in range(2):
            job.receive(GO, name=f"part {number}")
            job.start(f"page {number}", self.page, f"{job.id} {number}")
        job.receive(GO)

    def pages(self, job: JobContext, title: str) -> None:
        job.receive(GO)

    async def bills(self, job: AsyncJobContext, month: int) -> None:
        """After the first round, only the row "step slow" makes a run look for interrupted steps."""
        if month > 1:
            if self.has_charge:
                await job.step("charge", self._charge)
            await job.receive(GO)
        await job.again(month + 1)

    async def sales(self, job: AsyncJobContext) -> None:
        """The timeline notes that "audit" came first after a lost try."""
        if self.has_charge:
            await job.step("charge", self._charge)
        with suppress(raftstate.NonRetryableError):
            await job.step("audit", self._audit)
        await job.receive(GO)


def fill(store: Client, url: str, programs: Programs) -> None:
    """Let two books add pages in turns. Interrupt three jobs, and let one of them end its round."""
    for id in "abab":
        store.queue(programs.book).add(id=id, owner="ann").send(GO, 1)
        work(store, programs.book, programs.page)
    asyncio.run(_interrupt(url, programs))
    store.queue(programs.bill).job("warned").send(GO, 1)
    work(store, programs.bill, programs.sale)


async def _interrupt(url: str, programs: Programs) -> None:
    """Stop the worker of two bills within their charges, and take the lease from the worker of a sale."""
    programs.has_charge = True
    async with raftstate.connect_async(url, timeout=60) as store:
        bills = [await store.queue(programs.bill).add(1, id=id, owner="ann") for id in ("slow", "warned")]
        async with store.worker(programs.bill, tasks=2, grace=0):
            for job in bills:
                await _until_event(job, lambda event: event.running)
        sale = await store.queue(programs.sale).add(id="lost", owner="ann")
        async with store.worker(programs.sale):
            await _until_event(sale, lambda event: event.running)
            programs.has_charge = False
            for lease in await store.leases():
                await store.lease(id=lease.id).revoke()
            await _until_event(sale, lambda event: event.kind == "wait")


async def _until_event(job: raftstate.AsyncJob, fits: Callable[[raftstate.JobEvent], object]) -> None:
    async def has_event() -> bool:
        return any(map(fits, await job.timeline()))

    await until_async(has_event)


def warnings(job: raftstate.Job) -> list[str | None]:
    """Return the warnings in a job's timeline."""
    return [each.error for each in job.timeline() if each.kind == "warning"]


def read(store: Client, programs: Programs) -> dict[str, Any]:
    """Return what users see of each job, as JSON. None of it depends on the day of the test."""
    jobs = {
        job.id: {
            "job": [job.status, job.data],
            "tries": [each.outcome for each in job.attempts()],
            "waits": [each.name for each in job.waiting_for],
            "steps": steps(job),
            "warnings": warnings(job),
        }
        for definition in programs.all
        for job in store.queue(definition).jobs()
    }
    return {"jobs": jobs, "pages": [job.data for job in store.queue(programs.page).jobs(owner="ann")]}


def main() -> None:
    """Run as the module's docstring describes."""
    url, effects = sys.argv[1:]
    with raftstate.connect(url, timeout=60) as store:
        fill(store, url, Programs(Path(effects)))
        os.kill(os.getpid(), signal.SIGKILL)
