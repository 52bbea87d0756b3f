"""Definitions that child processes and the command can import."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from decimal import Decimal

import raftstate
from raftstate import AsyncJobContext, JobContext


@dataclass
class Order:
    items: tuple[str, ...]
    price: Decimal = Decimal("9.90")


@dataclass
class Box:
    label: str
    pid: int = 0


APPROVAL = raftstate.Topic("approval", bool)


def box_for(item: str) -> Box:
    return Box(f"a box with a {item}", os.getpid())


def words(text: str) -> Iterator[str]:
    yield from (f"{each} " for each in text.split())


async def async_words(text: str) -> AsyncIterator[str]:
    for each in words(text):
        yield each


@raftstate.job
def pack(job: JobContext, item: str) -> Box:
    job.step("note", lambda: job.store.put(f"packed/{item}", b"yes").revision)
    job.stream("talk", words, f"packing a {item}")
    return job.step("box", box_for, item)


@raftstate.job(retries=0)
async def order(job: AsyncJobContext, given: Order) -> list[Box]:
    async def note() -> None:
        await job.store.put("price", str(given.price).encode())

    await job.step("note", note)
    await job.emit("packing", given)
    boxes = await job.map("pack", pack, given.items)
    await job.stream("thanks", async_words, "thank you")
    return boxes if await job.receive(APPROVAL, question="Ship it?") else []
