"""Plays random dialogues on both frameworks. The exit code is 1 after a violation."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import logging
import random
import sys
import tempfile
from collections import Counter

import raftstate
from tests.integrations.dialogues.trial import Trial, watch_writes

FRAMEWORKS = "pydantic_ai", "openai_agents"


async def play(store, name, seeds, at_every_commit):
    """Return the figures and the problems. The first dialogues are also killed at each of their commits."""
    framework = importlib.import_module(f"{__package__}.with_{name}")
    figures, problems = Counter(), []

    async def run(seed, kills):
        trial = Trial(store, framework, seed, kills)
        problems.extend(f"seed {seed}, kills {kills}: {each:.2000}" for each in await trial.run())
        figures.update(runs=1, kills=trial.kills, deploys=trial.deploys)
        return trial

    watch_writes(store)
    for number, seed in enumerate(seeds):
        rng = random.Random(seed)
        await run(seed, tuple(rng.randint(1, 15) for _ in range(rng.randint(0, 4))))
        if number < at_every_commit:
            for commit in range((await run(seed, ())).commits):
                await run(seed, (commit + 1,))
    return figures, problems


async def main(options):
    has_failed = False
    for name in options.frameworks or FRAMEWORKS:
        seeds = range(options.first_seed, options.first_seed + options.dialogues)
        with tempfile.TemporaryDirectory() as folder:
            async with raftstate.connect_async(f"sqlite:///{folder}/store.db") as store:
                figures, problems = await play(store, name, seeds, options.at_every_commit)
        counts = ", ".join(f"{count:,} {what}" for what, count in figures.items())
        print(
            *problems[:10], f"{name}: {len(seeds)} dialogues, {counts}, {len(problems)} violations", sep="\n"
        )
        has_failed |= bool(problems)
    return has_failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("frameworks", nargs="*", help=f"default: {' and '.join(FRAMEWORKS)}")
    parser.add_argument("--dialogues", type=int, default=100)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--at-every-commit", type=int, default=5, metavar="DIALOGUES")
    logging.disable()
    sys.exit(asyncio.run(main(parser.parse_args())))
