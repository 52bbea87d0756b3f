"""Limits how long a request may take to arrive, and how many may arrive at once if memory is short.

gRPC tells a request's size only when it has all of it, and the only way to stop a request is to end its call.
But gRPC receives just 128 KiB before the node asks for the request. So a small request is there at once, and
only a *slow* one can be large.

The port is *crowded* if the process has no room for the requests that it has asked for. If memory is short,
it ends the newest slow ones. A crowded port asks for only a few requests at a time, the probes. The other
calls wait in a short line, in which the connections take turns. A connection skips the line once it has sent
a small request.

All waits share one timer, because `asyncio.timeout` needs a task. Each run of the timer is a check, and a
request's *age* is the number of checks since the node asked for it.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from raftstate.protocol.framing import LARGE_BYTES
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.node.eager import Waiter, need_task
from raftstate.server.rpc.budgets.reservations import TRANSFER_S_MAX
from raftstate.server.rpc.port.call import PortCall, Received

CHECK_S = 0.01
"""The time between two checks. A wait may last this much longer than its timeout."""
SLOW_CHECKS = 4
"""A request is slow at this age. Checks count instead of time, because a small request needs some turns of
the event loop, however long they take.
"""
STALLED_CHECKS = round(TRANSFER_S_MAX / CHECK_S)
"""An older request is stalled: it loses its room before newer ones do."""
CROWDED_CHECKS = 20
"""The port stays crowded for this many checks after a lack of room, or after a large request."""
SLOW_MIN = 2
"""This many slow requests may always go on arriving."""
TAKEN_CHECKS = 2
"""`take_waiting` can't wait for further checks, so it counts a request as slow after only this many."""
FEW_MAX = 8
"""`take_waiting` does nothing unless more than this many requests are slow."""
PROBES_MIN = 2
"""A crowded port asks for at least this many requests at a time, besides the slow ones."""
PROBE_ROOM_BYTES = 8 * VALUE_BYTES_MAX
"""With more room, it asks for one request per this many bytes. A distant client's request is always slow, so
two probes would admit only 40 of those a second.
"""
LINE_MAX = 128
"""The length of the line if memory is short. gRPC holds up to 16 MiB of this many requests."""


class CrowdedOutError(Exception):
    """There is no memory for a request that may be large."""


class _Wait(msgspec.Struct):
    """The wait for one request."""

    deadline_s: float | None
    """On the loop's clock. None: the request may never come."""
    began_at_check: int
    done: Callable[[Received], None] | None
    """None: the wait has ended."""


class Arrivals:
    """The arriving requests of one port. Use it on the event loop, except for `take_waiting`.

    Args:
        room: see `Heap.room`.
    """

    def __init__(self, room: Callable[[], tuple[float, bool]]) -> None:
        self._room = room
        self.is_crowded = False
        self._loop = asyncio.get_running_loop()
        self._waits: dict[PortCall, _Wait] = {}
        """The requests that were asked for, oldest first."""
        self._checks = 0
        """The number of checks so far."""
        self._crowded_until = 0
        """The number of the check at which the port stops being crowded."""
        self._timer: asyncio.TimerHandle | None = None
        self._line: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()
        """The waiting calls of each connection. The connection whose turn is next comes first."""
        self._probes: dict[asyncio.Future[None], int] = {}
        """The calls that have their turn, each with the number of the check at which it got it."""
        self._probes_max = PROBES_MIN
        self._sends_small: dict[str, bool] = {}
        """Whether a connection's last request was small, since the port became crowded."""

    # -- waiting for a request

    def receive(self, call: PortCall, timeout_s: float | None, done: Callable[[Received], None]) -> None:
        """Ask for a call's request.

        Args:
            timeout_s: None: the request may never come. It then takes up room only until it is stalled.
            done: gets the request or an error, such as `TimeoutError` or `CrowdedOutError`.
        """
        deadline_s = None if timeout_s is None else self._loop.time() + timeout_s
        wait = _Wait(deadline_s, self._checks, done)
        self._waits[call] = wait
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check)
        call.receive(partial(self._arrived, call, wait))

    def _arrived(self, call: PortCall, wait: _Wait, received: Received) -> None:
        if wait.done is None:
            return
        was_removed = self._waits.pop(call, None) is None
        # A wait without a deadline is also removed when it is stalled. That is no refusal.
        if was_removed and wait.deadline_s is not None:
            received = ConnectionResetError("another thread has refused the call")
        wait.done(received)

    def wait_for(self, call: PortCall, timeout_s: float | None) -> Awaitable[bytes | None]:
        """Do the same as `receive`, for a coroutine."""
        waiter: Waiter[bytes | None] = Waiter(on_cancel=lambda _: self._end(call, ConnectionResetError))
        self.receive(call, timeout_s, partial(waiter.resolve, at_once=True))
        return waiter

    def _end(self, call: PortCall, error: type[Exception]) -> None:
        """End a call's wait with an error, unless it has ended already."""
        wait = self._waits.pop(call, None)
        if wait is not None and wait.done is not None:
            done, wait.done = wait.done, None
            done(error())

    def take_waiting(self, may_take: Callable[[PortCall], bool]) -> list[PortCall]:
        """Remove and return the calls to refuse at once, if many are slow. Any thread may call this.

        Their requests are never delivered, so the refusal is definite: only one thread can remove a wait.
        """
        slow = [call for call, age in self._ages().items() if age >= TAKEN_CHECKS and may_take(call)]
        if len(slow) <= FEW_MAX:
            return []
        taken = []
        for call in slow[SLOW_MIN:]:
            wait = self._waits.pop(call, None)
            if wait is not None:
                taken.append(call)
        return taken

    def _ages(self) -> dict[PortCall, int]:
        waits = self._waits.copy()  # another thread may change them
        return {call: self._checks - wait.began_at_check for call, wait in waits.items()}

    # -- the line of a crowded port

    async def in_turn(self, call: PortCall, timeout_s: float | None) -> bytes | None:
        """Wait for the turn of the call's connection, and then for its request. For a crowded port.

        Raises:
            CrowdedOutError: there is no room for the request, or the time is up.
        """
        turn: asyncio.Future[None] = self._loop.create_future()
        peer = call.peer
        began_s = self._loop.time()
        is_small = False
        try:
            if not self._sends_small.get(peer):
                await need_task()
                self._join_line(peer, turn)
                async with asyncio.timeout(timeout_s):
                    await turn
            left_s = None if timeout_s is None else began_s + timeout_s - self._loop.time()
            request = await self.wait_for(call, left_s)
            is_small = request is None or len(request) <= LARGE_BYTES
            if not is_small:
                self._crowded_until = self._checks + CROWDED_CHECKS
            return request
        except (CrowdedOutError, ConnectionResetError):  # memory is short, or a thread has ended a surge
            self._crowded_until = self._checks + CROWDED_CHECKS
            raise
        except TimeoutError:
            # A call that gives up doesn't prolong the crowding, or a long line would keep the port crowded.
            raise CrowdedOutError from None
        finally:
            self._sends_small[peer] = is_small
            if is_small:  # the connection's other calls skip the line
                for other_turn in self._line.pop(peer, ()):
                    if not other_turn.cancelled():
                        other_turn.set_result(None)
            self._probes.pop(turn, None)
            self._give_turns()

    def _join_line(self, peer: str, turn: asyncio.Future[None]) -> None:
        """Put a call in line. `turn` gets its result when the call may ask for its request."""
        if peer not in self._line:
            self._line[peer] = deque()
            if peer not in self._sends_small:
                # A new connection goes first. Otherwise its small request would wait for the whole flood.
                self._line.move_to_end(peer, last=False)
        self._line[peer].append(turn)
        self._give_turns()

        line_length = sum(map(len, self._line.values()))
        if line_length <= LINE_MAX:
            return
        _, is_short = self._room()
        if is_short:  # refuse the newest call of the connection that has the most
            busiest_peer = max(reversed(self._line), key=lambda each: len(self._line[each]))
            newest_turn = self._line[busiest_peer].pop()
            if not self._line[busiest_peer]:
                del self._line[busiest_peer]
            if not newest_turn.cancelled():
                newest_turn.set_exception(CrowdedOutError())

    def _give_turns(self) -> None:
        """Start as many probes as are allowed, one for each connection in turn."""
        while self._line and len(self._probes) < self._probes_max:
            peer, turns = self._line.popitem(last=False)
            turn = turns.popleft()
            if turns:
                self._line[peer] = turns  # at the end of the line
            if not turn.cancelled():
                turn.set_result(None)
                self._probes[turn] = self._checks

    # -- the timer

    def _check(self) -> None:
        """End overdue waits, decide whether the port is crowded, and move the line on."""
        self._checks += 1
        now_s = self._loop.time()
        for call, wait in self._waits.copy().items():
            if wait.deadline_s is None:
                is_stalled = self._checks - wait.began_at_check > STALLED_CHECKS
                if is_stalled:
                    self._waits.pop(call, None)
            elif wait.deadline_s <= now_s:
                self._end(call, TimeoutError)

        if len(self._waits) > SLOW_MIN:
            self._make_room()
        self.is_crowded = self._checks < self._crowded_until

        if self._probes:
            # A slow probe gives its turn to the next call. Its request goes on arriving.
            oldest_check = self._checks - SLOW_CHECKS
            self._probes = {turn: check for turn, check in self._probes.items() if check >= oldest_check}
            self._give_turns()
        elif not self.is_crowded:
            self._sends_small.clear()

        if self._waits or self._probes or self.is_crowded:
            self._timer = self._loop.call_later(CHECK_S, self._check)
        else:
            self._timer = None

    def _make_room(self) -> None:
        """Mark the port as crowded if the requests may not fit. If memory is short, end slow ones, too."""
        room_bytes, is_short = self._room()
        if room_bytes < math.inf:
            self._probes_max = max(PROBES_MIN, int(room_bytes // PROBE_ROOM_BYTES))
        worst_case_bytes = len(self._waits) * VALUE_BYTES_MAX
        if worst_case_bytes <= room_bytes:
            return
        self._crowded_until = self._checks + CROWDED_CHECKS
        if not is_short:
            return
        ages = self._ages()
        slow = [call for call, age in ages.items() if age >= SLOW_CHECKS]
        slow.sort(key=lambda call: ages[call] > STALLED_CHECKS)  # oldest first, but stalled ones last
        kept_count = max(SLOW_MIN, int(room_bytes // VALUE_BYTES_MAX))
        for call in slow[kept_count:]:
            self._end(call, CrowdedOutError)
