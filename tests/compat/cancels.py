"""A held job, cancels with `cancel_scope="job"`, and keys with a TTL. This uses only 23b75639's API.

Stored jobs replay these functions. So add programs, but don't change the existing ones.

`main` takes the arguments `URL EFFECTS`, runs all jobs up to their waits, and ends by SIGKILL.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path
from typing import Any

import raftstate
from raftstate import AsyncJobContext, Client, JobCancelled, JobContext
from tests.compat.lasting import steps, work
from tests.compat.waits import LONG_S

ARRIVAL, RECEIPT = raftstate.Topic("arrival", str), raftstate.Topic("receipt", str)
CODES, TTL_S = ("codes/ann", "codes/bob"), 36_000


class Programs:
    """The definitions of all jobs. Each step appends a line to the file `effects`."""

    def __init__(self, effects: Path) -> None:
        self._effects = effects
        self.has_audit = True
        """False: the code from before the deploy that has added this step."""
        define = raftstate.job(cancel_scope="job", wait=0, keep=LONG_S, keep_dead=LONG_S)
        self.sale, self.trip = define(self.sales), define(self.trips)

    def _effect(self, text: str) -> None:
        with self._effects.open("a") as file:
            file.write(f"{text}\n")

    def sales(self, job: JobContext) -> None:
        if self.has_audit:
            job.step("audit", self._effect, "audit")
        job.step("charge", self._effect, "charge")
        try:
            job.receive(ARRIVAL)
        except JobCancelled:
            job.step("refund", self._effect, "refund")
            raise

    async def trips(self, job: AsyncJobContext) -> None:
        async def book(part: str) -> None:
            await job.step(f"book {part}", self._effect, f"{job.id}: book {part}")
            try:
                await job.receive(ARRIVAL, name=f"wait {part}")
            except JobCancelled:
                if part == "hotel":
                    await job.receive(RECEIPT)
                await job.step(f"release {part}", self._effect, f"{job.id}: release {part}")
                raise

        await asyncio.gather(book("flight"), book("hotel"))


def fill(store: Client, programs: Programs) -> None:
    """Cancel three jobs. One is then held, one waits in its handler, and one has not seen its cancel."""
    held = store.queue(programs.sale).add(id="held", owner="ann")
    undoing, unseen = (store.queue(programs.trip).add(id=id, owner="ann") for id in ("undoing", "unseen"))
    programs.has_audit = False
    work(store, programs.sale, programs.trip)
    held.cancel(tidy=True)
    undoing.cancel(tidy=True)
    programs.has_audit = True
    work(store, programs.sale, programs.trip)
    unseen.cancel(tidy=True)
    for key in CODES:
        store.put(key, b"492817", ttl=TTL_S)


def read(store: Client, programs: Programs) -> dict[str, Any]:
    """Return what users see of each job, as JSON. None of it depends on the day of the test."""
    return {
        job.id: {
            "status": job.status,
            "waits": [[each.kind, each.name, each.question] for each in job.waiting_for],
            "steps": steps(job),
        }
        for definition in (programs.sale, programs.trip)
        for job in store.queue(definition).jobs()
    }


def main() -> None:
    """Run as the module's docstring describes."""
    url, effects = sys.argv[1:]
    with raftstate.connect(url, timeout=60) as store:
        fill(store, Programs(Path(effects)))
        os.kill(os.getpid(), signal.SIGKILL)
