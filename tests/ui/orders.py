"""The shop's orders. Their tracebacks are in the pictures of the manual."""

from __future__ import annotations

import asyncio
from datetime import timedelta

PACE_S = 0.0
"""The unit of time of the steps. Pictures need some, and tests don't."""


async def order(job):
    declined = [TimeoutError("the bank has not answered")]
    await job.with_options(retries=2, wait=PACE_S).step("charge", charge, job.data, declined)
    boxes = [await job.start(f"pack {item}", "packing", item) for item in job.data["items"]]
    await job.join("packed", boxes)
    question = {"question": "Ship an order above 500 €?", "reason": "first order to this address"}
    if not await job.receive("approval", timeout=timedelta(days=3), default=False, question=question):
        return "refused"
    return await job.with_options(retries=2, wait=PACE_S).step("ship", ship, job.data)


async def charge(order, errors):
    await asyncio.sleep(2 * PACE_S)
    if errors:
        raise errors.pop()
    return {"charged": order["total"]}


async def pack(job):
    await asyncio.sleep(len(job.data) * PACE_S)
    return f"a box with a {job.data}"


async def ship(order):
    await asyncio.sleep(PACE_S)
    return label_for(order["address"])


def label_for(address):
    return f"{address['street']}, {address['zip']} {address['city']}"
