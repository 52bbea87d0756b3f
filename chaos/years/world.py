"""The store of a part, the programs that live beside it, and what is done between two rounds."""

from __future__ import annotations

import asyncio
import logging
import re
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

import raftstate
from chaos.years import looks, probe
from chaos.years.census import take_census
from chaos.years.moments import Moments, Program
from chaos.years.small import KEEP_S, TIMEOUT_S
from chaos.years.stores import START_S, Nodes, Store, file_sizes, files_below
from chaos.years.verdict import STORE, Census
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import Folder

REST_S_MAX = 45
"""After this time the census is taken anyway, and shows what has not gone."""
_TICK_S = 0.4

log = logging.getLogger(__name__)


class World:
    """All that a part's activities use. What they put on the `stack` ends with the part."""

    client: raftstate.AsyncClient
    """The long-lived client. A part of short programs has none."""

    def __init__(
        self, store: Store, moments: Moments, stack: AsyncExitStack, only_writer: Program | None
    ) -> None:
        self.store = store
        self.url = store.url
        self.folder = store.folder
        self.moments = moments
        self.stack = stack
        self.only_writer = only_writer
        self.has_client = False
        self.probed = list(store.names) if isinstance(store, Nodes) else []
        """The other processes whose census is taken."""
        self.shared: dict[str, Any] = {}
        """What the part's preparations have made for its activities."""
        self.cleanups: list[Callable[[], Awaitable[object]]] = []
        """Delete what the owner of a store would delete by hand, after each round."""
        self.endings: list[Callable[[], Awaitable[object]]] = []
        """Delete the things that last, after the last round."""
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def nodes(self) -> Nodes:
        """The store, in a part that needs nodes."""
        assert isinstance(self.store, Nodes)
        return self.store

    def connect(self, **options: Any) -> raftstate.AsyncClient:
        """Return a new client."""
        return raftstate.connect_async(self.url, timeout=TIMEOUT_S, **options)

    async def open_client(self) -> None:
        """Open the long-lived client. In a folder, it is the host."""
        self.client = await self.stack.enter_async_context(self.connect())
        await looks.state_of(self.client)
        self.has_client = True

    async def start_command(self, name: str, *words: str, ready: str = "") -> re.Match[str]:
        """Start a command of raftstate for the rest of the part. See `start`."""
        command = [*probe.command(self.folder / "probes", name), *words, "--url", self.url]
        return await self.start(name, [*command, "--timeout", str(TIMEOUT_S)], ready)

    async def start_module(self, name: str, module: str, *words: str) -> None:
        """Start a module that takes the path of its probe and the store's URL, for the rest of the part."""
        await self.start(
            name, [sys.executable, "-m", module, str(self.folder / "probes" / name), self.url, *words]
        )

    async def start(self, name: str, command: Sequence[str], ready: str = "") -> re.Match[str]:
        """Start a program, and wait until it has a probe and its output matches `ready`."""
        log = self.folder / f"{name}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output)  # noqa: ASYNC220 - no watcher thread
        self.stack.push_async_callback(asyncio.to_thread, _end, process)
        self._programs[name] = process
        self.probed.append(name)
        async with asyncio.timeout(START_S):
            while True:
                self._check_alive()
                found = re.search(ready, log.read_text(errors="replace"))
                if found and (self.folder / "probes" / name).exists():
                    return found
                await asyncio.sleep(0.1)

    def _check_alive(self) -> None:
        ended = [
            f"{name} (exit code {each.returncode})"
            for name, each in self._programs.items()
            if each.poll() is not None
        ]
        if isinstance(self.store, Nodes):
            ended += [f"{death.name} ({death.cause})" for death in self.store.cluster.deaths()]
        if ended:
            raise ChildProcessError(f"{', '.join(ended)} ended")

    async def rest(self, idle: dict[str, int]) -> None:
        """Wait until the things of a round have expired, and its history, leases and sessions are gone.

        `idle`: a result of `tick` before the first round.
        """
        self._check_alive()
        end_s = time.monotonic() + KEEP_S + 0.5
        while time.monotonic() < end_s:
            await self.tick()
        if self.has_client:
            for cleanup in self.cleanups:
                await cleanup()
            await self.client.upkeep()
        await asyncio.to_thread(self.store.age_sessions)
        spare = 1 + len(self._programs)  # each long-lived program may have begun a session or a lease since
        revision, end_s = (await self.tick())["revision"], time.monotonic() + REST_S_MAX
        while time.monotonic() < end_s:
            state = await self.tick()
            is_idle = all(state[name] <= idle[name] + spare for name in ("leases", "sessions"))
            if (
                is_idle
                and state["compacted"] >= revision
                and await asyncio.to_thread(self.store.has_swept, revision)
            ):
                return
        log.warning("no rest at revision %d: the store has %s, and had %s when idle", revision, state, idle)

    async def tick(self) -> dict[str, int]:
        """Let a moment pass in the store, and return `looks.state_of` it."""
        await asyncio.sleep(_TICK_S if self.has_client else _TICK_S / 4)
        if self.only_writer is not None:
            await self.moments.run(self.only_writer)
            return await self.moments.run(looks.look)
        return await (looks.state_of(self.client) if self.has_client else self.moments.run(looks.tick))

    async def census(self) -> Census:
        """Return the figures of each process, and of the store."""
        self._check_alive()
        if isinstance(self.store, Nodes) and self.has_client:
            await self.client.transfer_leader(self.store.names[0])  # a leader holds more than a follower
        found = {name: await probe.ask(self.folder / "probes" / name) for name in self.probed}
        if self.has_client:
            found["client"] = await asyncio.to_thread(take_census)
        found[STORE] = await self.moments.run(looks.count_stored) | await asyncio.to_thread(
            self.store.figures
        )
        if backups := file_sizes(files_below(self.folder / "backups")):
            found[STORE] |= {"files of backups": len(backups), "bytes in backups": sum(backups.values())}
            chains = await asyncio.to_thread(Catalog(Folder(self.folder / "backups")).chains)
            found[STORE]["restore points"] = sum(len(chain.points) for chain in chains)
        return found

    async def last_look(self) -> dict[str, int]:
        """Return the keys that are left a year later, by their kind."""
        for ending in self.endings:
            await ending()
        await self.moments.run(looks.upkeep_far_ahead)
        figures = await self.moments.run(looks.count_stored)
        return {name: count for name, count in figures.items() if name.startswith(looks.KEYS)}


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(15)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
