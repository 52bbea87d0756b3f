"""Runs random programs as jobs, and checks their replays. The exit code is 1 after a violation."""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import raftstate
from tests.system.effects.stores import ENGINES
from tests.system.replays.trial import Trial
from tests.system.replays.workers import watch_writes

STORES = {"sqlite": ENGINES["sqlite"], "cluster": ENGINES["nodes"], "postgres": ENGINES["postgres"]}
_IN_MEMORY = Path("/dev/shm")
_PROGRESS_EVERY = 250


class Summary:
    """The figures of all trials, and those that have failed, by the kind of their violation."""

    def __init__(self) -> None:
        self.figures: Counter[str] = Counter()
        self.failed: dict[str, list[Trial]] = defaultdict(list)
        self._began_s = time.monotonic()

    def add(self, trial: Trial) -> None:
        self.figures.update(trial.history.figures, programs=1)
        if trial.history.problem is not None:
            self.failed[trial.history.problem[0]].append(trial)
        if self.figures["programs"] % _PROGRESS_EVERY == 0:
            print(self.progress(), flush=True)

    def progress(self) -> str:
        count, failed = self.figures["programs"], sum(map(len, self.failed.values()))
        return f"{failed:,} of {count:,} programs have failed, in {time.monotonic() - self._began_s:.0f} s"

    def lines(self) -> Iterator[str]:
        """Yield the shortest story of each kind of violation, and then the figures."""
        for kind, trials in self.failed.items():
            shortest = min(trials, key=lambda trial: len(trial.history.trace))
            yield f"\n==== seed {shortest.seed}, {kind}: {shortest.history.problem[1]}"
            yield from shortest.story()
        yield ""
        for what, count in sorted(self.figures.items()):
            yield f"{count:10,} {what}"
        for kind, trials in self.failed.items():
            seeds = " ".join(map(str, sorted({trial.seed for trial in trials})[:20]))
            yield f"{len(trials):10,} VIOLATIONS of the kind {kind!r}; seeds: {seeds}"
        yield self.progress()


async def run_trials(url: str, seeds: Sequence[int], at_once: int, is_straight: bool) -> Summary:
    async def take_turns() -> None:
        for number, seed in numbered:
            trial = Trial(store, f"replays {number}", seed, is_straight)
            await trial.run()
            summary.add(trial)

    summary, numbered = Summary(), enumerate(seeds)
    async with raftstate.connect_async(url, timeout=60, keys=False) as store:
        watch_writes(store)
        async with asyncio.TaskGroup() as group:
            for _ in range(at_once):
                group.create_task(take_turns())
    return summary


@contextmanager
def _without_job_logs() -> Iterator[None]:
    """Thousands of tries fail as planned, and each would be logged."""
    log = logging.getLogger("raftstate")
    level = log.level
    log.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        log.setLevel(level)


def play(store: str, seeds: Sequence[int], at_once: int = 24, is_straight: bool = False) -> Summary:
    """Start a store, and run the programs of these seeds on it."""
    parent = _IN_MEMORY if store == "sqlite" and _IN_MEMORY.is_dir() else None
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-replays-", dir=parent) as folder,
        STORES[store](Path(folder) / "store") as started,
        _without_job_logs(),
    ):
        return asyncio.run(run_trials(started.url, seeds, at_once, is_straight))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.replays", description=__doc__)
    parser.add_argument("--programs", type=int, metavar="N", help="default: 200, or 1 with --seed")
    parser.add_argument("--store", choices=STORES, default="sqlite")
    parser.add_argument("--first-seed", type=int, default=0, metavar="N")
    parser.add_argument("--seed", type=int, metavar="N", help="run only this seed, --programs times")
    parser.add_argument("--at-once", type=int, default=24, metavar="N", help="how many programs overlap")
    parser.add_argument("--straight", action="store_true", help="draw only programs without tasks")
    given = parser.parse_args()

    if given.seed is None:
        seeds = list(range(given.first_seed, given.first_seed + (given.programs or 200)))
    else:
        seeds = [given.seed] * (given.programs or 1)
    summary = play(given.store, seeds, given.at_once, given.straight)
    print("\n".join(summary.lines()))
    if summary.failed:
        print("To run a seed again, add --seed N. Timing varies, so it may take --programs 50 to fail.")
    return 1 if summary.failed else 0


if __name__ == "__main__":
    sys.exit(main())
