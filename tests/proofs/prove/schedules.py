"""Schedules of events for a cluster: the named scenarios, and random ones made from a seed.

    start N     start node N                      empty N     delete its data, keep the mount point
    stop N      SIGTERM                           delete N    delete its data and the directory
    kill N      SIGKILL                           unmount N   unmount its disk, keep the mount point
    pause N     SIGSTOP, as a paused machine      detach N    unmount its disk, remove the directory
    resume N    SIGCONT                           mount N     mount its disk again, with its data
    add N       `raftstate member add`, start     move N      change its addresses
    restore N   configure it as at its first start
    alone N     delete its data, and start it with settings that name no other member
    write       wait until some writes are acknowledged; give up soon, as there may be no majority

After each round all nodes are started, and the cluster must still have every write that it ever acknowledged.
A round destroys one disk at most. So at least one node still has each write, even if other nodes are down.
"""

from __future__ import annotations

import random
from typing import NamedTuple

NAMES = ("n1", "n2", "n3")


class Schedule(NamedTuple):
    """`way`: how the nodes are configured, a key of `nodes.WAYS`. `rounds`: the steps of each round."""

    way: str
    rounds: tuple[tuple[str, ...], ...]

    @property
    def founders(self) -> list[str]:
        """The names of the nodes that found the cluster. The others are added later."""
        return [name for name in NAMES if f"add {name}" not in self.rounds[0]]


def _round(text: str) -> tuple[str, ...]:
    return tuple(step.strip() for step in text.replace("\n", ";").split(";") if step.strip())


_ALL_START = "start n1; start n2; start n3; write;"
_ALL_GROW = "start n1; write; add n2; add n3; write;"


def _lost_while_another_is_away(first: str, lost: str, last: str, away: str) -> tuple[str, ...]:
    """`lost` and `last` acknowledge writes while `away` is down. Then `lost` loses its disk, and starts again
    together with `away`. These two are a majority, but must not go on without `last`, which alone has the
    writes.
    """
    return _round(
        f"""{first} stop {away}; write; kill {lost}; empty {lost}; kill {last}
        start {away}; start {lost}; write; start {last}; write"""
    )


_ENVIRONMENT_OR_FILE = _lost_while_another_is_away(_ALL_START, "n1", "n2", "n3")

SCENARIOS: dict[str, Schedule] = {
    "environment-lost-disk": Schedule("environment", (_ENVIRONMENT_OR_FILE,)),
    "bootstrap-lost-disk": Schedule("file", (_ENVIRONMENT_OR_FILE,)),
    "joined-lost-disk": Schedule("environment", (_lost_while_another_is_away(_ALL_GROW, "n3", "n1", "n2"),)),
    "first-of-grown-lost-disk": Schedule(
        "file", (_round(f"{_ALL_GROW} kill n1; empty n1; kill n2; start n1; write; start n2; write"),)
    ),
    "missing-mount": Schedule(
        "mount",
        (_round(f"{_ALL_GROW} kill n1; detach n1; start n1; write; stop n1; mount n1; start n1; write"),),
    ),
    "unmounted-mount-point": Schedule(
        "mount",
        (_round(f"{_ALL_GROW} kill n1; unmount n1; start n1; write; stop n1; mount n1; start n1; write"),),
    ),
    "plain-restart": Schedule("first flags", (_round(f"{_ALL_GROW} stop n1; start n1; write"),)),
    "begins-alone": Schedule("file", (_round(f"{_ALL_START} alone n3; write"),)),
    # Only n3 still has data, and that lacks some acknowledged writes. The cluster can't recover without help.
    "majority-lost": Schedule(
        "file",
        (
            _round(
                f"""{_ALL_START} stop n3; write; kill n1; empty n1; kill n2; empty n2
                start n1; start n2; start n3; write"""
            ),
        ),
    ),
    "late-for-first-start": Schedule(
        "environment",
        (
            _round(
                """start n1; start n2; write; kill n1; empty n1; kill n2
                start n3; start n1; write; start n2; write"""
            ),
        ),
    ),
}

FOUNDED = ("environment", "file", "folder")
GROWN = ("environment", "file", "mount")
"""How the nodes may be configured: FOUNDED for clusters that start with three nodes, GROWN for those that
start with one."""
LOSSES = ("empty", "delete", "unmount", "detach")
GROWN_PART = 0.25
"""The part of the random schedules whose cluster starts with one node."""
ROUNDS_MAX = 2
EVENTS_MAX = 6


def draw(rng: random.Random) -> Schedule:
    """Return a random schedule. The same seed gives the same schedule."""
    if rng.random() < GROWN_PART:
        way, begin, up = rng.choice(GROWN), ["start n1", "write", "add n2", "add n3"], set(NAMES)
    else:
        # Start two or three nodes. With two, the third node misses the founding of the cluster.
        first = rng.sample(NAMES, rng.choice((2, 3)))
        way, begin, up = rng.choice(FOUNDED), [f"start {name}" for name in first], set(first)
    rounds = [(*begin, "write", *_draw_round(rng, up))]
    rounds += [_draw_round(rng, set(NAMES)) for _ in range(rng.randrange(ROUNDS_MAX))]
    return Schedule(way, tuple(rounds))


def _draw_round(rng: random.Random, up: set[str]) -> tuple[str, ...]:
    """Return the steps of a round. `up`: the nodes that run when it begins."""
    return rng.choice((_draw_relay, _draw_events, _draw_alone))(rng, up)


def _draw_alone(rng: random.Random, up: set[str]) -> tuple[str, ...]:
    """Let a node begin a cluster of its own, while one other at least calls it. If nobody did, new clients
    could write to it.
    """
    alone, other = rng.sample(NAMES, 2)
    return (
        *(f"start {name}" for name in NAMES if name not in up),
        "write",
        f"alone {alone}",
        "write",
        f"{_draw_end(rng)} {other}",
        f"start {other}",
        "write",
    )


def _draw_relay(rng: random.Random, up: set[str]) -> tuple[str, ...]:
    """Let two nodes acknowledge writes. Then one of them loses its disk, and forms a majority with the
    third."""
    away = rng.choice(NAMES) if len(up) == len(NAMES) else next(name for name in NAMES if name not in up)
    lost, last = rng.sample([name for name in NAMES if name != away], 2)
    back = [f"start {away}", f"start {lost}"]
    rng.shuffle(back)
    return (
        *([f"{_draw_end(rng)} {away}"] if away in up else []),
        "write",
        f"{_draw_end(rng)} {lost}",
        f"{_draw_loss(rng)} {lost}",
        f"{_draw_end(rng)} {last}",
        *back,
        "write",
        f"start {last}",
        "write",
    )


def _draw_events(rng: random.Random, up: set[str]) -> tuple[str, ...]:
    """Return random events in random order."""
    steps: list[str] = []
    disk_is_lost = False
    for _ in range(rng.randint(3, EVENTS_MAX)):
        name = rng.choice(NAMES)
        if name in up and rng.random() < 0.1:
            steps += [f"pause {name}", "write", f"resume {name}"]
            continue
        if name in up:
            steps.append(f"{_draw_end(rng)} {name}")
            up.remove(name)
            if not disk_is_lost and rng.random() < 0.5:
                disk_is_lost = True
                steps.append(f"{_draw_loss(rng)} {name}")
            if rng.random() < 0.2:
                steps.append(f"{rng.choice(('move', 'restore'))} {name}")
            if rng.random() < 0.5:
                continue  # a later event may start it
        steps.append(f"start {name}")
        up.add(name)
        if rng.random() < 0.7:
            steps.append("write")
    return (*steps, "write")


def _draw_end(rng: random.Random) -> str:
    return rng.choice(("stop", "kill"))


def _draw_loss(rng: random.Random) -> str:
    return rng.choice(LOSSES)
