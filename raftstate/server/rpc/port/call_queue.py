"""Decides when the calls of the gRPC port start, and which are refused in overload.

A turn of the event loop starts a limited number of calls. The others wait, and their connections take turns.
So a client that sends thousands at once delays only itself. A call that would wait for most of its time is
refused before its request is read. So the client knows that nothing was written.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable

from raftstate.server.rpc.port.call import PortCall

STARTS_A_TURN = 64
"""This many calls take 10 to 20 ms of the event loop."""
CALLS_MAX = 8_192
"""The most open calls, besides the first `FEW_CALLS_MAX` of each connection. This limits their memory. It is
far more than the loop can answer before clients time out.
"""
FEW_CALLS_MAX = 8
"""Each connection may have this many calls in any case, so that a fleet can keep its streams open."""
RESERVE_CALLS = 1_024
"""Room beyond `CALLS_MAX` for urgent calls."""
ADMIT_WAIT_FRACTION = 0.5
"""A call is refused at once if earlier ones have waited for more than this fraction of its time."""
START_WAIT_FRACTION = 0.75
"""A call is refused if its waits in the port add up to more than this fraction of its time."""


class CallQueue:
    """The calls of one port. Each one goes either to `start`, or to `refuse` with the reason."""

    def __init__(self, start: Callable[[PortCall], None], refuse: Callable[[PortCall, str], None]) -> None:
        self._start = start
        self._refuse = refuse
        self._loop = asyncio.get_running_loop()
        self._open_calls: dict[str, int] = {}
        """By connection."""
        self._waiting: OrderedDict[str, deque[tuple[PortCall, float]]] = OrderedDict()
        """The waiting calls of each connection, with their arrivals. The next connection comes first."""
        self._counted_calls = 0
        """The open calls that count towards `CALLS_MAX`."""
        self._started = 0
        """Calls started in this turn of the loop."""

    def add(self, call: PortCall, *, is_urgent: bool) -> None:
        """Take a new call. An urgent one passes the others of its connection. Call `remove` at its end."""
        open_calls = self._open_calls.get(call.peer, 0) + 1
        self._open_calls[call.peer] = open_calls
        is_counted = open_calls > FEW_CALLS_MAX
        self._counted_calls += is_counted
        if is_counted and self._counted_calls > CALLS_MAX + (RESERVE_CALLS if is_urgent else 0):
            self._refuse(call, f"this node has {CALLS_MAX} open calls, its limit")
        elif self._started < STARTS_A_TURN and not self._waiting:
            self._begin(call)
        elif is_urgent or self._is_in_time(call):
            waiting = self._waiting.setdefault(call.peer, deque())
            waiting.insert(0 if is_urgent else len(waiting), (call, self._loop.time()))
        else:
            self._refuse(call, "the calls of this connection wait too long for their turn")

    def remove(self, call: PortCall) -> None:
        """Take note that a call is closed."""
        open_calls = self._open_calls.pop(call.peer)
        self._counted_calls -= open_calls > FEW_CALLS_MAX
        if open_calls > 1:
            self._open_calls[call.peer] = open_calls - 1

    @property
    def has_waiting(self) -> bool:
        """Whether calls wait for their turn."""
        return bool(self._waiting)

    def _is_in_time(self, call: PortCall) -> bool:
        remaining_s = call.remaining_s()
        if remaining_s is None or call.peer not in self._waiting:
            return True
        _, arrived_s = self._waiting[call.peer][0]
        return self._loop.time() - arrived_s <= remaining_s * ADMIT_WAIT_FRACTION

    def _begin(self, call: PortCall) -> None:
        if not self._started:
            self._loop.call_soon(self._next_turn)
        self._started += 1
        self._start(call)

    def _next_turn(self) -> None:
        self._started = 0
        now_s = self._loop.time()
        while self._waiting and self._started < STARTS_A_TURN:
            peer, waiting = self._waiting.popitem(last=False)
            call, arrived_s = waiting.popleft()
            if waiting:
                self._waiting[peer] = waiting
            if not call.is_open:
                continue
            if call.until_spent_s(START_WAIT_FRACTION) < 0:
                waited_s = now_s - arrived_s
                self._refuse(call, f"the call has waited {waited_s:.2f} s for its turn, most of its time")
            else:
                self._begin(call)
