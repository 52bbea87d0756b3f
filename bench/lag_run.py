"""One run of `bench.lag`: starts a system, and times single writes under each load, in the same way for all.

No write is left out: one that is refused is sent again, and its time still counts from the planned moment of
sending.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from bench.folder import unpack_release
from bench.load import without_garbage_collection
from bench.load_client import BackgroundLoad, background_load
from bench.processes import cpu_wait_seconds, disk_bytes_written, stolen_seconds
from bench.systems import OURS, Followed, etcd, raftstate
from chaos.errors import UnavailableError
from chaos.live.released import RELEASE
from raftstate.admin.lag_probe import Reader, probe
from raftstate.supervisor import SERVE_COMMAND

KEY = b"lag"
RETRY_S = 0.01
ARRIVAL_TIMEOUT_S = 60.0
WARM_UP_S = 0.5


async def measure(
    client: str, is_release: bool, loads: Sequence[tuple[float | None, float]], highest_s: float | None
) -> dict[str, Any]:
    """Return what was measured under each load, and the highest load if that was wanted.

    Args:
        client: one of `load_client.CLIENTS`, which also names the system.
        is_release: run the nodes of `RELEASE`.
        loads: the writes per second of each (None: the highest), and its seconds.
        highest_s: first find the highest load for so long, and take `loads` as shares of it; None: don't.
    """
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as folder:
        scratch = Path(folder)
        command = unpack_release(scratch / "code", RELEASE) if is_release else SERVE_COMMAND
        starting = raftstate.start(scratch, command=command) if client == OURS else etcd.start(scratch)
        async with starting as store, background_load(client, store.address) as load:
            await store.put_for_revision(KEY)  # clients connect at their first call
            await store.read_at_follower(KEY)
            try:
                highest = None
                if highest_s is not None:
                    flat_out = await _under_load(store, load, None, highest_s)
                    highest = flat_out["acknowledged"] / flat_out["load_s"]
                    loads = [
                        (None if share is None else share * highest, seconds) for share, seconds in loads
                    ]
                return {
                    "highest": highest,
                    "loads": [await _under_load(store, load, *each) for each in loads],
                }
            except TimeoutError:
                raise UnavailableError(f"a write to {client} has not arrived at its follower") from None


async def _under_load(
    store: Followed, load: BackgroundLoad, per_s: float | None, seconds: float
) -> dict[str, Any]:
    """Run the probe under a load (None: the highest)."""
    with without_garbage_collection():
        loading = asyncio.create_task(load.write(per_s, WARM_UP_S + seconds))
        try:
            await asyncio.sleep(WARM_UP_S)
            began, written, stolen_s = time.perf_counter(), disk_bytes_written(), stolen_seconds()
            waited_s = cpu_wait_seconds(store.pids)
            measured = {
                "times_ms": await time_writes(store, seconds),
                "disk_bytes": disk_bytes_written() - written,
                "stolen_s": stolen_seconds() - stolen_s,
                "cpu_wait_s": max(0, cpu_wait_seconds(store.pids) - waited_s) / len(store.pids),
                "seconds": time.perf_counter() - began,
            }
            acknowledged, unwritten, load_s = await loading
            return measured | {"acknowledged": acknowledged, "unwritten": unwritten, "load_s": load_s}
        finally:
            loading.cancel()


async def time_writes(store: Followed, seconds: float) -> dict[str, list[float]]:
    """Return `Reader.times_ms` of the follower, and its lag by a watch (`watch_ms`).

    Raises `TimeoutError` if a write does not arrive.
    """

    async def put() -> int:
        while True:
            try:
                return await store.put_for_revision(KEY)
            except store.errors:
                await asyncio.sleep(RETRY_S)

    reader = Reader(partial(store.read_at_follower, KEY), store.errors)
    limit_s = seconds + ARRIVAL_TIMEOUT_S
    async with asyncio.timeout(limit_s), aclosing(store.watch_at_follower(KEY)) as revisions:

        async def next_event() -> tuple[int, None]:
            return await anext(revisions), None

        await next_event()
        watcher = Reader(next_event, store.errors)
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watcher.follow(0))
            writes = await probe(put, [reader], seconds, limit_s)
            watcher.last_revision = reader.last_revision
            if watcher.times_ms(writes):  # no further event will come
                watching.cancel()
    return reader.times_ms(writes) | {"watch_ms": watcher.times_ms(writes)["after_acknowledgement_ms"]}
