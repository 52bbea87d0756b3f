"""Spreads the conversion of many pairs over several turns of the event loop, so that heartbeats and other
calls get their turn.
"""

from __future__ import annotations

import asyncio

PAIRS_A_TURN = 2_000
"""Pairs converted in one turn of the loop, unless a single answer has more. Each takes about 1 us, and as
much again to send.
"""


class Pace:
    """Shared by all calls of a node. First come, first served, so that large requests are not delayed for
    ever.
    """

    def __init__(self) -> None:
        self._spent = 0
        """Pairs converted in the current turn of the loop."""
        self._queue = asyncio.Lock()

    async def spend(self, pairs: int) -> None:
        """Wait until this many pairs may be converted. Few pairs, or the first ones in a turn, don't wait."""
        if not self._queue.locked() and self._has_room(pairs):
            self._take(pairs)
            return
        async with self._queue:
            while not self._has_room(pairs):  # noqa: ASYNC110 - the next turn of the loop is waited for
                await asyncio.sleep(0)
            self._take(pairs)

    def _has_room(self, pairs: int) -> bool:
        return not self._spent or self._spent + pairs <= PAIRS_A_TURN

    def _take(self, pairs: int) -> None:
        if pairs and not self._spent:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._spent += pairs

    def _begin_turn(self) -> None:
        self._spent = 0
