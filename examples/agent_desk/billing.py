"""A monthly subscription, which reminds a customer whose card fails."""

from datetime import timedelta
from itertools import count

import world

import raftstate

BILLING = raftstate.Topic("billing", world.Billing)


async def charge(sub: world.Subscription, attempt: int) -> world.Receipt:
    # The job loops, so the key comes from its data. A bank repeats a decline for the same key.
    return await world.charge(sub.customer, sub.price, f"{sub.customer}-{sub.due:%F}-{attempt}")


@raftstate.job(retries=20, keep=timedelta(days=90))
async def subscription(job: raftstate.AsyncJobContext, sub: world.Subscription) -> str:
    numbers = count(1)
    while event := await job.receive(BILLING, name=f"event {next(numbers)}", timeout=sub.due, default=None):
        if event.kind == "cancelled":
            return "cancelled"
        sub.price += event.amount
    for attempt in range(3):
        try:
            receipt = await job.step(f"charge {attempt}", charge, sub, attempt)
        except world.DeclinedError:
            await job.step(f"dun {attempt}", world.send_mail, sub.customer, "Please update your card")
            await job.receive(BILLING, name=f"card {attempt}", timeout=timedelta(days=7), default=None)
        else:
            await job.step("receipt", world.send_mail, sub.customer, f"Paid {receipt.amount}")
            await job.again(sub.model_copy(update={"due": world.next_month(sub.due)}))
    return "unpaid"
