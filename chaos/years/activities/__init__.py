"""What the parts repeat. An activity takes the world and a number that never repeats, and leaves nothing that
should stay. It puts that number into all names.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib.util import find_spec

from chaos.years.world import World


@dataclass(frozen=True)
class Activity:
    """An activity, with how it is repeated."""

    run: Callable[[World, int], Awaitable[object]]
    times: float = 1
    """How often it runs in one repetition of its part. It runs at least once in a round."""
    at_once: int = 4
    prepare: tuple[Callable[[World], Awaitable[object]], ...] = ()
    """These run once before the first round, also if several activities name them."""
    packages: tuple[str, ...] = ()
    """It is skipped without these."""

    @property
    def name(self) -> str:
        """The name of its function."""
        return self.run.__name__

    def obstacle(self) -> str:
        """Return why it can't run here; empty: it can."""
        missing = [name for name in self.packages if find_spec(name) is None]
        return f"{missing[0]} is not installed; run `make setup PART=all`" if missing else ""
