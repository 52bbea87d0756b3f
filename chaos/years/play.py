"""Plays one part. This process is also the part's long-lived client, so it keeps its results in a file.

`python -m chaos.years.play PART FOLDER SCALE [counts]` writes FOLDER/played.json after each round, and prints
its progress. It ends when its stdin is closed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import msgspec

from chaos.years import small
from chaos.years.activities import Activity
from chaos.years.moments import running_moments
from chaos.years.parts import PARTS, Part
from chaos.years.stores import Nodes, Store
from chaos.years.verdict import Census, Played, needs_round, rising
from chaos.years.world import World
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key

RESULT = "played.json"
_ACTIVITY_S_MAX = 180
_FAILURES_MAX = 10
"""An activity gives up its round after so many, because each may have waited for a timeout."""

log = logging.getLogger(__name__)


class _Player:
    def __init__(self, name: str, folder: Path, scale: float, *, counts_only: bool) -> None:
        self._name = name
        self._part = PARTS[name]
        self._file = folder / RESULT
        self._repetitions = max(2, round(self._part.repetitions * scale))
        self._counts_only = counts_only
        self._done: Counter[str] = Counter()
        self._failed: Counter[str] = Counter()
        self._errors: dict[str, str] = {}

    async def play(self, store: Store) -> None:
        part = self._part
        activities = [each for each in part.activities if not each.obstacle()]
        skipped = {each.name: each.obstacle() for each in part.activities if each.obstacle()}
        left = None if part.has_only_moments else {}
        self._write(Played(part=self._name, repetitions=self._repetitions, skipped=skipped, left=left))
        async with AsyncExitStack() as stack:
            moments = await stack.enter_async_context(running_moments(store.url))
            world = World(store, moments, stack, part.only_writer)
            if not part.has_only_moments:
                await world.open_client()
            for prepare in dict.fromkeys(each for activity in activities for each in activity.prepare):
                await prepare(world)
            idle, number, goes_on = await world.tick(), 0, True
            while goes_on:
                for activity in activities:
                    await self._repeat(world, activity, number)
                await world.rest(idle)
                log.info("the rest is over")
                goes_on = await asyncio.to_thread(self._note, await world.census())
                number += 1
            if not part.has_only_moments:
                self._write(msgspec.structs.replace(read_played(self._file), left=await world.last_look()))

    async def _repeat(self, world: World, activity: Activity, round_number: int) -> None:
        count = max(1, round(activity.times * self._repetitions))
        numbers = iter(range(round_number * count, (round_number + 1) * count))
        failures_max = self._failed[activity.name] + max(_FAILURES_MAX, count) // 2
        began_s = time.monotonic()

        async def take_turns() -> None:
            for n in numbers:
                try:
                    async with asyncio.timeout(_ACTIVITY_S_MAX):
                        await activity.run(world, n)
                except Exception as error:
                    log.exception("%s %d has failed", activity.name, n)
                    self._failed[activity.name] += 1
                    self._errors[activity.name] = f"{error!r:.300}"
                    if self._failed[activity.name] >= failures_max or isinstance(error, TimeoutError):
                        return
                else:
                    self._done[activity.name] += 1

        await asyncio.gather(*(take_turns() for _ in range(activity.at_once)))
        log.info("%d x %s took %.1f s", count, activity.name, time.monotonic() - began_s)

    def _note(self, census: Census) -> bool:
        """Store a round's results. Return whether another round is needed."""
        played = read_played(self._file)
        played.censuses.append(census)
        played.done, played.failed, played.errors = self._done, self._failed, self._errors
        self._write(played)
        rounds = len(played.censuses)
        rises = rising(played, counts_only=self._counts_only) if rounds > 2 else []
        print(f"round {rounds}" + (f"; not level yet: {rises[0]}" if rises else ""), flush=True)
        return needs_round(played, counts_only=self._counts_only)

    def _write(self, played: Played) -> None:
        self._file.with_suffix(".new").write_bytes(msgspec.json.encode(played))
        self._file.with_suffix(".new").replace(self._file)


def read_played(file: Path) -> Played:
    """Return the results of a part."""
    return msgspec.json.decode(file.read_bytes(), type=Played)


def _end_with_stdin() -> None:
    os.read(0, 1)
    os.kill(os.getpid(), signal.SIGINT)


def _prepare_environment(part: Part) -> None:
    for name in [name for name in os.environ if name.startswith("RAFTSTATE_")]:
        del os.environ[name]
    if part.is_encrypted:
        os.environ[KEYS_VARIABLE] = new_master_key("years")


def _main(name: str, folder: str, scale: str, *words: str) -> None:
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    log.setLevel(logging.INFO)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it in background jobs
    threading.Thread(target=_end_with_stdin, daemon=True).start()
    _prepare_environment(PARTS[name])
    small.shrink_caches()
    small.shorten_sessions()
    Path(folder, "probes").mkdir()
    with ExitStack() as stack:
        store = PARTS[name].store(Path(folder), stack)
        if PARTS[name].has_users:
            assert isinstance(store, Nodes)
            os.environ["RAFTSTATE_TOKEN"] = store.add_administrator()
        asyncio.run(_Player(name, Path(folder), float(scale), counts_only="counts" in words).play(store))
    log.info("its processes took %.0f s of CPU", sum(os.times()[:4]))


if __name__ == "__main__":
    _main(*sys.argv[1:])
