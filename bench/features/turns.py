"""Lets today's code, an older commit's and the peer take turns, and compares their times in pairs."""

from __future__ import annotations

import json
import statistics
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from bench import against
from bench.features.feature import Feature
from bench.features.stage import Engine
from bench.features.timer import Side, Turn
from bench.systems import OURS
from chaos.errors import UnavailableError

_LONG_MS = 1_000
"""If a call takes longer, there are fewer rounds, and none to warm up. The median leaves out a cold one."""
_LONG_TURNS = 3
_PEER = ""
"""In place of the name of a version."""


class RemoteTimer:
    """A `Timer` in another process. Several can work at once: `send` to each, and then `receive`."""

    def __init__(self, name: str, process: subprocess.Popen[str]) -> None:
        self._name = name
        self._process = process

    def send(self, method: str, side: Side, *others: object) -> None:
        """Begin a call of a method of `Timer`."""
        print(json.dumps([method, side, *others]), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        """Return the result of the call. Raises `UnavailableError`."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise UnavailableError(f"the process of {self._name} has ended; its error is above")
        return against.result_in(line)


@contextmanager
def remote_timer(name: str, code: against.Code, seed: int) -> Iterator[RemoteTimer]:
    """Run a timer with some code."""
    with against.process_with(code, "bench.features.timer_process", str(seed)) as process:
        yield RemoteTimer(name, process)


def measure(
    timers: Mapping[str, RemoteTimer],
    feature: Feature,
    engine: Engine,
    sizes: Sequence[int],
    turns: int,
    seconds: float,
) -> list[dict[str, Any]]:
    """Return a row of figures for each size. `timers`: by the name of their version.

    All sides take their turns in each round, also those of different sizes. So a ratio, which is the median
    of the rounds' ratios, depends little on the machine's changing speed.
    """
    sides: dict[tuple[str, int], tuple[RemoteTimer, Side]] = {}
    for size in sizes:
        side = Side(feature.name, engine, size)
        for name, timer in timers.items():
            timer.send("prepare", side)
            sides[name, size] = timer, side
        for timer in timers.values():
            timer.receive()
        sides[_PEER, size] = timers[OURS], side._replace(is_peer=True)
        timers[OURS].send("prepare", side._replace(is_peer=True))
        timers[OURS].receive()

    def one_round(number: int) -> dict[tuple[str, int], Turn]:
        taken = {}
        for key in reversed(sides) if number % 2 else sides:
            timer, side = sides[key]
            timer.send("take_turn", side, seconds)
            taken[key] = Turn(*timer.receive())
        return taken

    rounds = [one_round(0)]
    if turns >= _LONG_TURNS and max(turn.ms for turn in rounds[0].values()) > _LONG_MS:
        turns = _LONG_TURNS
    else:
        rounds.clear()
    rounds += [one_round(number) for number in range(len(rounds), turns)]
    return [_row(feature, engine, size, sizes[0], rounds) for size in sizes]


def _row(
    feature: Feature,
    engine: Engine,
    size: int,
    smallest: int,
    rounds: Sequence[Mapping[tuple[str, int], Turn]],
) -> dict[str, Any]:
    def figures(name: str, its_size: int = size) -> dict[str, Any]:
        its_turns = [taken[name, its_size] for taken in rounds]
        ratios = [taken[OURS, size].ms / its.ms for taken, its in zip(rounds, its_turns, strict=True)]
        ms, reads, writes = map(statistics.median_low, zip(*its_turns, strict=True))
        found = {"ms": round(ms, 4), "ratio": round(statistics.median(ratios), 3)}
        is_counted = name != _PEER and feature.interface != "command"
        return found | ({"reads": reads, "writes": writes} if is_counted else {})

    ours = figures(OURS)
    del ours["ratio"]
    older = [name for name, its_size in rounds[0] if its_size == size and name not in (OURS, _PEER)]
    return {
        "feature": feature.name,
        "what": feature.what,
        "interface": feature.interface,
        "engine": engine,
        "size": size if feature.sizes else None,
        "unit": feature.sizes and feature.sizes.unit,
        **ours,
        "growth": None if size == smallest else figures(OURS, smallest)["ratio"],
        "peer": {"name": feature.peers[engine].name, **figures(_PEER)},
        "against": figures(older[0]) if older else None,
    }
