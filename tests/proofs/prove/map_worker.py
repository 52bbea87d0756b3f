"""A worker with one thread for a large `map`. It prints a line for each run of the parent and of an item.

python -m tests.proofs.prove.map_worker URL TTL_S
"""

from __future__ import annotations

import sys
from dataclasses import dataclass

import raftstate
from raftstate import JobContext


@dataclass
class Squares:
    count: int
    at_once: int | None


@raftstate.job
def square(job: JobContext, number: int) -> int:
    print(number, flush=True)
    return number**2


@raftstate.job
def squares(job: JobContext, wanted: Squares) -> list[int]:
    print("parent", flush=True)
    return job.map("squares", square, range(wanted.count), at_once=wanted.at_once)


if __name__ == "__main__":
    with raftstate.connect(sys.argv[1], timeout=60) as store:
        store.work(squares, square, threads=1, ttl=float(sys.argv[2]), until_empty=True)
