"""Limits the requests that are still arriving: their time, and their number if memory is short.

gRPC tells a request's size only when it has all of it, and only the end of the call stops a request on its
way. But gRPC takes just 128 KiB before the node asks for the request. So a small request is there at once,
and only a *slow* one can be large.

If the process has no room for the requests that it has asked for, the port is *crowded*. It ends the newest
slow ones. It then asks for only a few requests at a time, and the others wait in a short line. A connection
passes that line once it has sent a small request.

All waits share one timer, because `asyncio.timeout` needs a task.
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
"""A request is slow after this many checks. A small one may take some turns of the loop, however long."""
STALLED_CHECKS = round(TRANSFER_S_MAX / CHECK_S)
"""After this many, it loses its room before newer ones do."""
CROWDED_CHECKS = 20
"""The port stays crowded for this many checks after a lack of room, or after a large request."""
SLOW_MIN = 2
"""This many slow requests may arrive in any case."""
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
    deadline_s: float | None
    earlier_checks: int
    done: Callable[[Received], None] | None
    """None: the wait has ended."""


class Arrivals:
    """The requests of one port. `room`: see `Heap.room`."""

    def __init__(self, room: Callable[[], tuple[float, bool]]) -> None:
        self._room = room
        self.is_crowded = False
        self._loop = asyncio.get_running_loop()
        self._waits: dict[PortCall, _Wait] = {}
        """The requests that were asked for, oldest first."""
        self._checks = 0
        self._crowded_until = 0
        self._timer: asyncio.TimerHandle | None = None
        self._line: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()
        """The waiting calls of each connection. The connection whose turn is next comes first."""
        self._probes: dict[asyncio.Future[None], int] = {}
        """The calls that have their turn, each with the number of earlier checks."""
        self._probes_max = PROBES_MIN
        self._sends_small: dict[str, bool] = {}
        """Whether a connection's last request was small, since the port became crowded."""

    def receive(self, call: PortCall, timeout_s: float | None, done: Callable[[Received], None]) -> None:
        """Ask for a call's request. `done` may get `TimeoutError` after `timeout_s`, or `CrowdedOutError`.

        `timeout_s` None: the request may never come. It counts only until it is stalled.
        """
        deadline_s = None if timeout_s is None else self._loop.time() + timeout_s
        wait = _Wait(deadline_s, self._checks, done)
        self._waits[call] = wait
        self._timer = self._timer or self._loop.call_later(CHECK_S, self._check)
        call.receive(partial(self._arrived, call, wait))

    def _arrived(self, call: PortCall, wait: _Wait, received: Received) -> None:
        if wait.done is not None:
            if self._waits.pop(call, None) is None and wait.deadline_s is not None:
                received = ConnectionResetError("another thread has refused the call")
            wait.done(received)

    def wait_for(self, call: PortCall, timeout_s: float | None) -> Awaitable[bytes | None]:
        """Do the same as `receive`, for a coroutine."""
        waiter: Waiter[bytes | None] = Waiter(lambda _: self._end(call, ConnectionResetError))
        self.receive(call, timeout_s, partial(waiter.resolve, at_once=True))
        return waiter

    def take_waiting(self, may_take: Callable[[PortCall], bool]) -> list[PortCall]:
        """Return calls that must be refused at once, if many wait. Any thread may call this.

        Their requests are never returned, so a refusal is definite. Only one thread can remove a wait.
        """
        calls = [call for call, age in self._ages().items() if age >= TAKEN_CHECKS and may_take(call)]
        if len(calls) <= FEW_MAX:
            return []
        return [call for call in calls[SLOW_MIN:] if self._waits.pop(call, None) is not None]

    def _ages(self) -> dict[PortCall, int]:
        return {call: self._checks - wait.earlier_checks for call, wait in self._waits.copy().items()}

    async def in_turn(self, call: PortCall, timeout_s: float | None) -> bytes | None:
        """Do the same as `wait_for`, in the turn of the call's connection. Use it if the port is crowded."""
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
            raw = await self.wait_for(call, left_s)
            is_small = raw is None or len(raw) <= LARGE_BYTES
            if not is_small:  # a call that gives up doesn't count, or a long line would keep the port crowded
                self._crowded_until = self._checks + CROWDED_CHECKS
            return raw
        except (CrowdedOutError, ConnectionResetError):  # memory is short, or a thread has ended a surge
            self._crowded_until = self._checks + CROWDED_CHECKS
            raise
        except TimeoutError:
            raise CrowdedOutError from None
        finally:
            self._sends_small[peer] = is_small
            if is_small:
                for other in self._line.pop(peer, ()):
                    if not other.cancelled():
                        other.set_result(None)
            self._probes.pop(turn, None)
            self._give_turns()

    def _join_line(self, peer: str, turn: asyncio.Future[None]) -> None:
        if peer not in self._line:
            self._line[peer] = deque()
            # A new connection goes first. Otherwise its small request would wait for the whole flood.
            self._line.move_to_end(peer, last=peer in self._sends_small)
        self._line[peer].append(turn)
        self._give_turns()
        if sum(map(len, self._line.values())) > LINE_MAX and self._room()[1]:
            longest = max(reversed(self._line), key=lambda each: len(self._line[each]))
            last = self._line[longest].pop()
            if not self._line[longest]:
                del self._line[longest]
            if not last.cancelled():
                last.set_exception(CrowdedOutError())

    def _give_turns(self) -> None:
        while self._line and len(self._probes) < self._probes_max:
            peer, turns = self._line.popitem(last=False)
            turn = turns.popleft()
            if turns:
                self._line[peer] = turns
            if not turn.cancelled():
                turn.set_result(None)
                self._probes[turn] = self._checks

    def _check(self) -> None:
        self._checks += 1
        now_s = self._loop.time()
        for call, wait in self._waits.copy().items():
            if wait.deadline_s is None:
                if self._checks - wait.earlier_checks > STALLED_CHECKS:
                    self._waits.pop(call, None)
            elif wait.deadline_s <= now_s:
                self._end(call, TimeoutError)
        if len(self._waits) > SLOW_MIN:
            self._make_room()
        self.is_crowded = self._checks < self._crowded_until
        if self._probes:
            self._probes = {turn: at for turn, at in self._probes.items() if self._checks - at <= SLOW_CHECKS}
            self._give_turns()
        elif not self.is_crowded:
            self._sends_small.clear()
        is_needed = self._waits or self._probes or self.is_crowded
        self._timer = self._loop.call_later(CHECK_S, self._check) if is_needed else None

    def _make_room(self) -> None:
        room_bytes, is_short = self._room()
        if room_bytes < math.inf:
            self._probes_max = max(PROBES_MIN, int(room_bytes // PROBE_ROOM_BYTES))
        if len(self._waits) * VALUE_BYTES_MAX <= room_bytes:
            return
        self._crowded_until = self._checks + CROWDED_CHECKS
        if is_short:
            ages = self._ages()
            slow = [call for call, age in ages.items() if age >= SLOW_CHECKS]
            slow.sort(key=lambda call: ages[call] > STALLED_CHECKS)
            for call in slow[max(SLOW_MIN, int(room_bytes // VALUE_BYTES_MAX)) :]:
                self._end(call, CrowdedOutError)

    def _end(self, call: PortCall, error: type[Exception]) -> None:
        wait = self._waits.pop(call, None)
        if wait is not None and wait.done is not None:
            done, wait.done = wait.done, None
            done(error())
