"""What the tests of payments share."""

from __future__ import annotations

import raftstate
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.running import A

HELD = "raftstate.held"
version = raftstate.job(name="order", wait=0)


class Bank(dict):
    """Books each key once. Each name in `failing` fails once."""

    failing = ()

    def pay(self, what: str) -> None:
        key = raftstate.idempotency_key()
        if what in self.failing:
            self.failing.remove(what)
            raise ConnectionError(what)
        self.setdefault(key, what)

    @property
    def booked(self):
        return list(self.values())


def hold_of(job):
    return next((wait.name for wait in job.waiting_for if wait.topic == HELD), None)


async def deployed(store, old, new, *others):
    """Run a job until it waits for `A`, answer that, and let new code go on."""
    job = await store.queue(old).add()
    await store.work(old, *others, until_empty=True)
    await job.send(A, 1)
    return (await ended(store, job, new, *others))[0]


def paying(bank, *names):
    async def order(job: raftstate.AsyncJobContext) -> None:
        for name in names:
            await job.step(name, bank.pay, name)
        await job.receive(A)

    return version(order)
