"""How a feature is described: the call to time, its stores, its sizes, and what it is compared with."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

from bench.features.stage import Engine, Stage

Interface = Literal["threads", "asyncio", "command"]


class Call(NamedTuple):
    """What is timed. `before` runs before each call, and is neither timed nor counted."""

    run: Callable[[], object]
    before: Callable[[], object] = lambda: None


Prepare = Callable[[Stage], Call]
"""Fills a stage's stores, and returns a call that can be repeated."""


class Peer(NamedTuple):
    """What a user would pick instead. A name that begins with "floor" does less work than the feature."""

    name: str
    prepare: Prepare


class Sizes(NamedTuple):
    """The range from which the smaller size is drawn. The larger one is a multiple of it."""

    unit: str
    lowest: int
    highest: int

    def drawn(self, seed: int, factor: int) -> list[int]:
        """Return both sizes. Features with equal `Sizes` get the same ones, and so can share their data."""
        size = random.Random(f"{seed} {self.unit}").randint(self.lowest, self.highest)
        return [size, factor * size]


class Feature(NamedTuple):
    """A call of raftstate.

    Attributes:
        name: GROUP.NAME. The features of a group share their stages.
        what: for people.
        prepare: it also runs with the code of older commits, so it must do without what those lack.
        peers: the engines on which it is timed, each with its peer.
        sizes: None: the call has no size.
        interface: how it is called.
    """

    name: str
    what: str
    prepare: Prepare
    peers: Mapping[Engine, Peer]
    sizes: Sizes | None = None
    interface: Interface = "threads"

    @property
    def group(self) -> str:
        """The first part of its name."""
        return self.name.partition(".")[0]


def on(peer: Peer, *engines: Engine) -> dict[Engine, Peer]:
    """Return `Feature.peers` for engines that have the same peer."""
    return dict.fromkeys(engines, peer)
