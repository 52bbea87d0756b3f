"""Spreads large work over several turns of the event loop, so that heartbeats and other calls get in."""

from __future__ import annotations

import asyncio

PAIRS_A_TURN = 2_000
"""Pairs converted in one turn of the loop, unless a single answer has more. Each takes about 1 us, and as
much again to send.
"""
BUSY_CPU_FRACTION = 0.25
"""A node is busy if its loop runs for more than this fraction of the time. Otherwise its calls mostly wait
for disks or distant nodes, and gathering more of them would only delay them.
"""


class LoopBudget:
    """Shared by all calls of a node. First come, first served, so that large requests are not delayed for
    ever. `per_turn`: how much work a turn may do, in pairs or in another unit.
    """

    def __init__(self, per_turn: int = PAIRS_A_TURN) -> None:
        self._per_turn = per_turn
        self._spent = 0
        """The work done in the current turn of the loop."""
        self._queue = asyncio.Lock()

    async def spend(self, work: int) -> None:
        """Wait until this much work may be done. The first work in a turn doesn't wait."""
        if not self._queue.locked() and self._has_room(work):
            self._take(work)
            return
        async with self._queue:
            while not self._has_room(work):  # noqa: ASYNC110 - the next turn of the loop is waited for
                await asyncio.sleep(0)
            self._take(work)

    def _has_room(self, work: int) -> bool:
        return not self._spent or self._spent + work <= self._per_turn

    def _take(self, work: int) -> None:
        if work and not self._spent:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._spent += work

    def _begin_turn(self) -> None:
        self._spent = 0
