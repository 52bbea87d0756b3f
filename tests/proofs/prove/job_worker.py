"""A worker process with a wrong clock, for `test_jobs`. Arguments: the URL, and the clock's error in seconds.

It prints a line when a try begins and when it ends: the word, the job, the token, and the machine's
monotonic time, which all processes share.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time

import raftstate
from raftstate.models import AsyncJob

TTL_S = 3


def tell(word: str, job: AsyncJob) -> None:
    sys.stdout.write(f"{word} {job.id} {job.token} {time.monotonic()}\n")
    sys.stdout.flush()


async def run(job: AsyncJob) -> int:
    tell("begins", job)
    try:
        await asyncio.sleep(random.uniform(0, 0.6))
    finally:
        tell("ends", job)
    if random.random() < 0.02:
        raise TimeoutError
    return job.token


async def main(url: str, error_s: int) -> None:
    true_ns = time.time_ns
    time.time_ns = lambda: true_ns() + error_s * 10**9
    time.time = lambda: time.time_ns() / 1e9
    async with raftstate.connect_async(url, timeout=60) as store:
        await store.queue("q", retries=100, wait=0).work(run, tasks=4, ttl=TTL_S)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
