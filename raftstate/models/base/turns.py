"""Lets the callers of one client take turns on the keys that they read and then write.

Each conflict has one winner, so n callers that all try again at once need n * n / 2 commits. In turns they
need n. A turn only saves work: it is the compares that keep a commit right.

Each key has a *line*, while somebody has or awaits a turn on it. A caller joins the lines of all its keys at
once. So all lines have the same order, and two callers never wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from raftstate.errors import DeadlineError, IndefiniteError, NoLeaderError
from raftstate.models.base.store import Store, Timeout
from raftstate.protocol import limits
from raftstate.protocol.compare import Compare, covers_any
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.waiting import wait_for_event

TURN_S = 1.0
"""How long others wait for one attempt. If it takes longer, they all go on: its function is slow, or the
store is down, which each of them should learn within its own timeout.
"""

_OF_OUTAGE = DeadlineError, IndefiniteError, NoLeaderError
"""After these errors they all go on, too. Otherwise each would wait for the timeouts of all before it."""

_Span = tuple[bytes, bytes]
"""A key and b"", or the start and the end of a range."""

_current: ContextVar[Turn | None] = ContextVar("raftstate_turn", default=None)
_lines: dict[tuple[asyncio.AbstractEventLoop, Store, _Span], dict[Turn, None]] = {}
"""The lines of each loop and client. The first turn in a line has the key."""


class Turn:
    """One call's turn. Use it in `with`, around all attempts of the call.

    `timeout`: how long it may wait; None: as long as the line moves.
    """

    def __init__(self, store: Store, timeout: Timeout) -> None:
        self._store = store
        self._timeout = timeout
        self._outer = _current.get()
        self._names: list[tuple[asyncio.AbstractEventLoop, Store, _Span]] = []
        """The lines that it is in."""
        self._ended_wait: asyncio.Event | None = None
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Turn:
        _current.set(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        _current.set(self._outer)  # `reset` would raise if the garbage collector closes the call
        if isinstance(error, _OF_OUTAGE):
            self._break_up()
        self._leave()

    @contextmanager
    def from_thread(self) -> Iterator[Turn]:
        """Like `with`, on a thread that waits for the client's event loop."""
        _current.set(self)
        end = self._leave
        try:
            yield self
        except _OF_OUTAGE:
            end = self._break_up
            raise
        finally:
            _current.set(self._outer)
            if names := self._names:
                with suppress(RuntimeError):  # that loop is closed, so nobody waits there
                    names[0][0].call_soon_threadsafe(end)

    async def is_outrun(self, compares: Sequence[Compare], operations: Sequence[Any]) -> bool:
        """Take the turn for a transaction. Return whether others came first, so that it needs fresh reads.

        Raises `DeadlineError`.
        """
        loop = asyncio.get_running_loop()
        has_waited = False
        if not self._names and not self._store.is_one_commit and not self._is_nested():
            self._names = [(loop, self._store.outside, span) for span in _contested(compares, operations)]
            for name in self._names:
                _lines.setdefault(name, {})[self] = None
            has_waited = not self._is_first()
            if has_waited:
                await self._wait()
        if not self._names:
            return False  # also if its line was broken up: after fresh reads it would only wait again
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_later(TURN_S, self._break_up)
        return has_waited

    def _is_nested(self) -> bool:
        """Return whether a call that has a turn has made this call, and may wait for it."""
        outer = self._outer
        return outer is not None and (bool(outer._names) or outer._is_nested())

    def _is_first(self) -> bool:
        return all(next(iter(_lines[name])) is self for name in self._names)

    async def _wait(self) -> None:
        timeout_s = None if self._timeout is None else limits.check_timeout(self._timeout)
        self._ended_wait = asyncio.Event()
        try:
            await wait_for_event(self._ended_wait, timeout_s)
        finally:
            if not self._ended_wait.is_set():
                self._leave()
        if not self._ended_wait.is_set():
            raise DeadlineError(
                f"other calls of this client were changing the same keys for {timeout_s:g} s; nothing was"
                " written. Make fewer at once, or give a longer timeout"
            )

    def _leave(self) -> None:
        names, self._names = self._names, []
        if self._timer is not None:
            self._timer.cancel()
        for name in names:
            del _lines[name][self]
        for name in names:
            first = next(iter(_lines[name]), None)
            if first is None:
                del _lines[name]
            elif first._ended_wait is not None and first._is_first():
                first._ended_wait.set()

    def _break_up(self) -> None:
        """Let all who wait for this turn go on without one."""
        for turn in {turn for name in self._names for turn in _lines[name]}:
            turn._leave()
            if turn._ended_wait is not None:
                turn._ended_wait.set()


def _contested(compares: Iterable[Compare], operations: Iterable[Any]) -> set[_Span]:
    """Return the keys and ranges that a transaction writes to, and that must be as it has read them."""
    written = {each.key for each in operations if isinstance(each, Put | Delete)}
    spans = ((each.key, each.range_end) for each in compares if each.target == "mod_revision")
    return {
        (key, end) for key, end in spans if (covers_any([(key, end)], written) if end else key in written)
    }
