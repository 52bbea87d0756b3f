"""Measures how much a backup slows down the writers of a cluster, and how long a restore takes.

    python -m tests.admin.backup.measure --megabytes 1000 --writers 64

This fills three nodes with data. Then clients write, first alone, then while `raftstate backup` runs. Each
waits for its answer before its next put. The output is one line of JSON: the times of writes in ms, the times
of commands in seconds, and their peak memory.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from raftstate._connect import connect_async
from raftstate.supervisor import LocalCluster

VALUE_BYTES = 4_000
ALONE_S = 10.0


def run(*arguments: str) -> tuple[float, float]:
    """Run a command with the backup service's priority. Return its time in s and its peak memory in MB."""
    began = time.monotonic()
    command = ["nice", "-n", "10", sys.executable, "-m", "raftstate", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"{arguments[0]} ended with exit code {process.returncode}")
    return time.monotonic() - began, usage.ru_maxrss / 1_000


async def measure(url: str, folder: Path, megabytes: int, writers: int) -> dict[str, object]:
    """Fill the cluster, measure writes without and with a running backup, and restore that backup."""
    async with connect_async(url, timeout=60) as client:
        count = megabytes * 1_000_000 // VALUE_BYTES
        for first in range(0, count, 5_000):
            await client.put_many(
                (f"data/{number:09}", os.urandom(VALUE_BYTES)) for number in range(first, first + 5_000)
            )
        times_ms: list[float] = []

        async def write(writer: int) -> None:
            number = 0
            while True:
                began = time.monotonic()
                await client.put(f"writer/{writer}/{number % 100}", b"x" * 100)
                times_ms.append((time.monotonic() - began) * 1_000)
                number += 1

        tasks = [asyncio.create_task(write(writer)) for writer in range(writers)]
        await asyncio.sleep(ALONE_S)
        alone, times_ms[:] = _percentiles(times_ms), []
        location = str(folder / "backup")
        took_s, memory_mb = await asyncio.to_thread(run, "backup", location, "--url", url)
        beside = _percentiles(times_ms)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    restore_s, restore_mb = await asyncio.to_thread(run, "restore", location, str(folder / "restored"))
    return {
        "megabytes": megabytes,
        "writers": writers,
        "write_ms_alone": alone,
        "write_ms_during_backup": beside,
        "backup_s": round(took_s, 1),
        "backup_memory_mb": round(memory_mb),
        "restore_s": round(restore_s, 1),
        "restore_memory_mb": round(restore_mb),
        "load": os.getloadavg()[0],
    }


def _percentiles(times_ms: list[float]) -> dict[str, float]:
    ordered = sorted(times_ms)
    return {
        "count": len(ordered),
        "p50": round(ordered[len(ordered) // 2], 1),
        "p99": round(ordered[len(ordered) * 99 // 100], 1),
        "max": round(ordered[-1], 1),
    }


def main() -> None:
    """Run the measurement that the command line asks for."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--writers", type=int, default=64)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftstate-backup-") as folder:
        with LocalCluster(Path(folder) / "cluster", nodes=3, port=0) as cluster:
            cluster.wait_for_leader()
            found = asyncio.run(measure(cluster.url, Path(folder), options.megabytes, options.writers))
        print(json.dumps(found))


if __name__ == "__main__":
    main()
