"""The load generators: a seeded stream of keys, and a closed loop that measures each request.

In the closed loop, each of C workers sends its next request when the last one is answered. So latency and
throughput belong together (throughput = C / mean latency), and a stalled system gets no more requests. The
open loop, which sends at a fixed rate, is `write_at` in `raftstate.admin.lag_probe`.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from bench.processes import cpu_seconds
from bench.systems import Store

Put = Callable[[bytes, bytes], Awaitable[object]]
VALUE_BYTES = 256
WORKLOADS = {
    "put": "in the way that is fastest for the client",
    "put-unary": "each in a plain gRPC call, with generated code",
    "put-pipeline": "over gRPC with generated code; puts that are issued together share a message",
    "get": "the latest value",
    "get-unary": "the latest value, each in a plain gRPC call, with generated code",
    "get-unary-follower": "the same, from a follower",
    "get-follower": "from a follower",
    "mirror": "from a copy in the client's memory",
    "mixed": "puts and gets alternately",
    "txn": "a put if the key exists",
    "watch": "a put, until a watch has delivered it",
    "checkpoint": "a workflow's state of 500 KB, of which 1 % changed",
}
OVER_GRPC = ("put-unary", "get-unary", "get-unary-follower", "put-pipeline")
"""The workloads that use no client library, like a program in another language."""
YIELD_EVERY = 100
"""Requests after which a worker yields to others, since a store without a network never waits."""
WARM_UP_S = 0.5


class UsageError(Exception):
    """An option has a meaningless value."""


@dataclass(frozen=True)
class Keys:
    """Which keys are written: "uniform:N" over N prefilled ones, or "sequential"."""

    spec: str

    def __post_init__(self) -> None:
        kind, _, size = self.spec.partition(":")
        if not (self.spec == "sequential" or (kind == "uniform" and size.isdigit() and int(size) > 0)):
            raise UsageError(f"--keys is {self.spec!r}; it must be uniform:N with N > 0, or sequential")

    def prefilled(self) -> list[bytes]:
        """Return the keys that exist before the measurement."""
        if self.spec == "sequential":
            return []
        return [b"bench/%08d" % number for number in range(int(self.spec.partition(":")[2]))]

    def stream(self, seed: int) -> Iterator[bytes]:
        """Yield keys without end. The same seed gives every system the same keys."""
        if self.spec == "sequential":
            number = 0
            while True:
                yield b"bench/%012d" % number
                number += 1
        keys = self.prefilled()
        draw = random.Random(seed).choices
        while True:
            yield from draw(keys, k=4096)


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Pause this process's garbage collector, whose stalls would count as those of the measured system."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def percentile(ascending: Sequence[float], share: float) -> float:
    """Return the value below which this share of the values lies."""
    return ascending[int(len(ascending) * share)]


@dataclass(frozen=True)
class Measurement:
    """The result of one run."""

    ops_per_s: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_us_per_op: float
    """CPU time of the client and all servers together."""


async def prefill(put: Put, keys: Keys, seed: int) -> None:
    """Write every prefilled key once."""
    value = random.Random(seed).randbytes(VALUE_BYTES)
    pending = iter(keys.prefilled())

    async def worker() -> None:
        for key in pending:
            await put(key, value)

    await asyncio.gather(*(worker() for _ in range(256)))


async def run_closed(
    store: Store, workload: str, keys: Keys, concurrency: int, seconds: float, seed: int
) -> Measurement:
    """Send requests of one of `WORKLOADS` for `seconds` with `concurrency` workers, after a warm-up."""
    stream = keys.stream(seed)
    rng = random.Random(seed)
    values = [rng.randbytes(VALUE_BYTES) for _ in range(64)]
    latencies: list[float] = []
    start = time.perf_counter() + WARM_UP_S
    end = start + seconds
    pids = [os.getpid(), *store.pids]
    cpu_before: float | None = None

    async def worker(number: int) -> None:
        nonlocal cpu_before
        now = time.perf_counter
        value = values[number % len(values)]
        done = 0
        # If the system did not answer at all in that time, measure its first answer afterwards.
        while (began := now()) < end or not latencies:
            if cpu_before is None and began >= start:
                cpu_before = cpu_seconds(pids)
            await operation(next(stream), value)
            if began >= start:
                latencies.append(now() - began)
            done += 1
            if done % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    async with store.workload(workload) as operation:
        with without_garbage_collection():
            await asyncio.gather(*(worker(number) for number in range(concurrency)))
            elapsed = time.perf_counter() - start
            assert cpu_before is not None
            cpu = cpu_seconds(pids) - cpu_before
    latencies.sort()
    return Measurement(
        ops_per_s=len(latencies) / elapsed,
        p50_ms=statistics.median(latencies) * 1e3,
        p99_ms=percentile(latencies, 0.99) * 1e3,
        max_ms=latencies[-1] * 1e3,
        cpu_us_per_op=cpu / len(latencies) * 1e6,
    )


async def write_flat_out(put: Put, keys: Iterator[bytes], seconds: float, workers: int) -> int:
    """Return how many writes `workers` achieve if each sends its next write after the last answer."""
    done = 0
    end = time.perf_counter() + seconds

    async def work() -> None:
        nonlocal done
        while time.perf_counter() < end:
            await put(next(keys), bytes(VALUE_BYTES))
            done += 1

    await asyncio.gather(*(work() for _ in range(workers)))
    return done
