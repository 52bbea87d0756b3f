"""A client process that writes in the background. `BackgroundLoad` starts and controls it.

    python -m bench.load_client CLIENT ADDRESS

It writes each key once, and prints an empty line. Then each line on its stdin is an order: [writes per second
or null, seconds]. It answers each with a line that has a `Loaded`. It ends when stdin is closed.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import NamedTuple

import uvloop

from bench.load import VALUE_BYTES, Keys, Put, prefill, without_garbage_collection, write_flat_out
from bench.systems import OURS, etcd, raftstate
from chaos.errors import UnavailableError
from raftstate.admin.lag_probe import UNDER_WAY_MAX, write_at

SEED = 20_250_102
CLIENTS: dict[str, tuple[Callable[[str], AbstractAsyncContextManager[Put]], type[Exception]]] = {
    OURS: (raftstate.writer, raftstate.RaftstateStore.errors),
    "etcd": (etcd.writer, etcd.EtcdStore.errors),
    "etcd-batched": (partial(etcd.writer, batched=True), etcd.EtcdStore.errors),
}
"""For each client: what connects to an address, and the error of a refused write."""


class Loaded(NamedTuple):
    """The result of an order. `unwritten`: writes that were refused, or not sent because too many waited.
    `seconds`: until the last answer.
    """

    acknowledged: int
    unwritten: int
    seconds: float


class BackgroundLoad:
    """Controls the client process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def write(self, per_s: float | None, seconds: float) -> Loaded:
        """Let it write; `per_s` None: as fast as it can. Raises as `hear`."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps([per_s, seconds]).encode() + b"\n")
        return Loaded(*json.loads(await self.hear()))

    async def hear(self) -> bytes:
        """Return its next line. Raises `UnavailableError` if the process has ended."""
        assert self._process.stdout is not None
        if line := await self._process.stdout.readline():
            return line
        raise UnavailableError(f"the writing process ended with exit code {await self._process.wait()}")


@asynccontextmanager
async def background_load(client: str, address: str) -> AsyncIterator[BackgroundLoad]:
    """Start the process with one of `CLIENTS`, wait until it is ready, and end it afterwards.

    It inherits the folder and the path that `against.run_with` has set, and so imports the same raftstate.
    """
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.load_client", client, address),
        stdin=pipe,
        stdout=pipe,
        start_new_session=True,
    )
    try:
        load = BackgroundLoad(process)
        await load.hear()
        yield load
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _serve(client: str, address: str) -> None:
    keys = Keys("uniform:10000")
    stream = keys.stream(SEED)
    connect, errors = CLIENTS[client]
    async with connect(address) as put:
        await prefill(put, keys, SEED)
        print(flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            per_s, seconds = json.loads(line)
            with without_garbage_collection():
                if per_s is None:
                    began = time.perf_counter()
                    done = await write_flat_out(put, stream, seconds, UNDER_WAY_MAX)
                    loaded = done, 0, time.perf_counter() - began
                else:
                    loaded = await write_at(
                        lambda: put(next(stream), bytes(VALUE_BYTES)), per_s, seconds, errors
                    )
            gc.collect()  # before the answer, which lets the next measurement begin
            print(json.dumps(loaded), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(*sys.argv[1:]))
