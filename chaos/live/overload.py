"""Overloads a cluster with bulk writers, and notes what that does to a lock holder and to new clients.

The scenario `overload` and `python -m bench overload` add their plain gRPC calls to this.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import msgspec

from chaos.live.released import ROOT
from raftstate import AsyncLock, FailedPreconditionError, LockLostError, RaftstateError, connect_async

WRITERS = 3
LOCK, TTL_S = "bystander", 2.0
TIMEOUT_S = 60.0
"""For taking and releasing the lock. The writers' backlog may still be there at the release."""
STATUS_TIMEOUT_S = 5.0
LOOK_S = 0.25


class Overload(msgspec.Struct):
    """What happened during one overload."""

    written: int = 0
    """Acknowledged writes of the bulk writers."""
    lock_kept: bool = True
    status_calls: int = 0
    """Each is made by a new client."""
    status_answered: int = 0
    """Of these, those that every node answered."""


@asynccontextmanager
async def overload(url: str, kind: str, balancer: str = "") -> AsyncIterator[Overload]:
    """Overload a cluster while the block runs. The yielded figures are complete after the block.

    Args:
        url: the cluster.
        kind: what is written, one of `bulk_writer.KINDS`.
        balancer: the address for the writers and the lock; empty: they use the URL.

    Raises:
        RaftstateError: a writer ended early, or the lock could not be taken.
    """
    seen = Overload()
    async with connect_async(balancer or url, timeout=TIMEOUT_S) as client, AsyncExitStack() as started:
        writers = [await started.enter_async_context(_writer(balancer or url, kind)) for _ in range(WRITERS)]
        for writer in writers:
            await _read_line(writer)
        lock = await client.lock(LOCK, ttl=TTL_S).acquire(TIMEOUT_S)
        orders = [writer.stdin for writer in writers if writer.stdin is not None]
        for order in orders:
            order.write(b"\n")
        over = asyncio.Event()
        bystanders = asyncio.gather(_check_lock(lock, seen, over), _ask_status(url, seen, over))
        try:
            yield seen
        finally:
            over.set()
            for order in orders:
                order.close()
            await bystanders
        seen.written = sum([int(await _read_line(writer)) for writer in writers])
        try:
            await lock.release()
        except RaftstateError:  # only a release that succeeds proves that it was kept
            seen.lock_kept = False


@asynccontextmanager
async def _writer(url: str, kind: str) -> AsyncIterator[Process]:
    command = (sys.executable, "-m", "chaos.live.bulk_writer", kind, url)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, cwd=ROOT, start_new_session=True
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):  # it has ended by itself
            process.kill()
        await process.wait()


async def _read_line(writer: Process) -> bytes:
    assert writer.stdout is not None
    line = await writer.stdout.readline()
    if not line:
        raise FailedPreconditionError(f"a bulk writer ended with exit code {await writer.wait()}")
    return line


async def _check_lock(lock: AsyncLock, seen: Overload, over: asyncio.Event) -> None:
    try:
        while not over.is_set():
            lock.check()
            await asyncio.sleep(LOOK_S)
    except LockLostError:
        seen.lock_kept = False


async def _ask_status(url: str, seen: Overload, over: asyncio.Event) -> None:
    while not over.is_set():
        seen.status_calls += 1
        with suppress(RaftstateError):  # it counts as not answered
            async with connect_async(url, timeout=STATUS_TIMEOUT_S) as client:
                seen.status_answered += not any(node.error for node in await client.status())
        await asyncio.sleep(LOOK_S)
