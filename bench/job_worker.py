"""A worker process of `bench.jobs`. `workers` starts and controls some.

    python -m bench.job_worker SYSTEM TASKS

It reads the server's address from stdin, connects, and prints an empty line. At the next line on stdin it
begins to work. For each job with a time, it prints how many seconds ago that was. It ends with its stdin.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop

from bench.output import ROOT
from bench.queues import Data, system
from chaos.errors import UnavailableError


class Workers:
    """Controls the worker processes."""

    def __init__(self) -> None:
        self.processes: list[asyncio.subprocess.Process] = []
        self._lines: asyncio.Queue[bytes] = asyncio.Queue()

    def tell(self, line: str) -> None:
        """Send a line to each worker."""
        for process in self.processes:
            assert process.stdin is not None
            process.stdin.write(line.encode() + b"\n")

    async def hear(self) -> bytes:
        """Return the next line of any worker. Raises `UnavailableError` if one has ended."""
        if line := await self._lines.get():
            return line
        raise UnavailableError("a worker has ended; its error is above")

    async def listen(self, process: asyncio.subprocess.Process) -> None:
        """Pass the lines of a worker on to `hear`."""
        assert process.stdout is not None
        async for line in process.stdout:
            self._lines.put_nowait(line)
        self._lines.put_nowait(b"")


@asynccontextmanager
async def workers(name: str, address: str, count: int, tasks: int) -> AsyncIterator[Workers]:
    """Start workers, wait until they are connected, and end them afterwards."""
    started, listening = Workers(), []
    try:
        for _ in range(count):
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "bench.job_worker", name, str(tasks)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                cwd=ROOT,
                start_new_session=True,
            )
            started.processes.append(process)
            listening.append(asyncio.create_task(started.listen(process)))
        started.tell(address)  # not as an argument, because it may have a password
        for _ in range(count):
            await started.hear()
        yield started
    finally:
        for process in started.processes:
            if process.returncode is None:
                process.kill()
            await process.wait()
        await asyncio.gather(*listening)


def _do(data: Data) -> None:
    if "sent_s" in data:
        # All processes of a machine share this clock. One write keeps the lines of threads apart.
        os.write(sys.stdout.fileno(), b"%f\n" % (time.monotonic() - data["sent_s"]))


async def _serve(name: str, address: str, tasks: int) -> None:
    async with system(name).connect(address, tasks) as queue:
        print(flush=True)
        await asyncio.to_thread(input)
        # Nothing more comes on stdin, so it is readable when the benchmark has died.
        asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 1)
        await queue.work(_do, tasks)


if __name__ == "__main__":
    uvloop.run(_serve(sys.argv[1], input(), int(sys.argv[2])))
