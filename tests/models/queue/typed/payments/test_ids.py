"""A job with a payment keeps its chosen id taken."""

from __future__ import annotations

import time

import pytest

import raftstate
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.running import A

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("id", "pays", "keep", "days"),
    [
        ("order-7", True, None, 30),
        ("0123456789abcdef", True, None, 30),
        ("order-7", False, None, 1),
        (None, True, None, 1),
        ("order-7", True, 86_400, 1),
    ],
)
@pytest.mark.parametrize("end", ["done", "cancelled"])
async def test_a_job_with_a_payment_keeps_its_chosen_id(store, bank, id, pays, keep, days, end) -> None:
    @raftstate.job(keep=keep)
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.step("charge", bank.pay if pays else str, "charge")
        await job.receive(A)

    job, _ = await ended(store, await store.queue(order).add(id=id), order)
    await (job.send(A, 1) if end == "done" else job.cancel(tidy=False))
    await ended(store, job, order)

    assert (job.status, round((job._record.until_ms / 1_000 - time.time()) / 86_400)) == (end, days)
