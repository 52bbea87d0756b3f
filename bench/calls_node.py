"""A node that notes the Python calls of all its threads, for `bench.calls`.

    python -m bench.calls_node serve --config FILE ...

It takes requests on the socket `SOCKET` beside that file, and answers each with the calls since the last one.
This module knows no name inside the node, so it can count any commit.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Listener
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Literal

import uvloop

from raftstate.cli import main

SOCKET = "calls"
Request = Literal["take", "note depths", "drop timers"]
"""After "drop timers", no timer fires that was set before. That ends heartbeats and polls for good, but work
that a later operation puts off is still done."""
Call = tuple[str, str, str, int]
"""The thread, the file, the function, and the depth of the stack (0: not noted)."""

_WHILE_WAITING = ("current_thread", "main_thread")
"""gRPC calls these several times a second while it waits."""


class _Recorder:
    def __init__(self) -> None:
        self._calls: list[tuple[int, CodeType, int]] = []
        self._notes_depths = False
        self._drops_timers = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def install(self, socket: Path) -> None:
        """Listen for requests, and hook into the threads and timers that are yet to start."""
        threading.Thread(target=self._answer, args=(Listener(str(socket)),), daemon=True).start()
        threading.setprofile(self._note)
        call_later = uvloop.Loop.call_later

        def call_later_or_drop(
            loop: uvloop.Loop, delay_s: float, callback: Callable[..., object], *args: Any, **options: Any
        ) -> asyncio.TimerHandle:
            self._loop, is_new = loop, self._drops_timers

            def fire() -> None:
                if is_new or not self._drops_timers:
                    callback(*args)

            return call_later(loop, delay_s, fire, **options)

        uvloop.Loop.call_later = call_later_or_drop

    def _note(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        depth, caller = 0, frame.f_back if self._notes_depths else None
        while caller is not None:
            depth += caller.f_code.co_filename != __file__
            caller = caller.f_back
        self._calls.append((threading.get_ident(), frame.f_code, depth))

    def _answer(self, listener: Listener) -> None:
        with listener.accept() as link, suppress(EOFError):
            assert self._loop is not None
            self._loop.call_soon_threadsafe(sys.setprofile, self._note)  # earlier, it would slow the start
            while True:
                request: Request = link.recv()
                self._notes_depths |= request == "note depths"
                self._drops_timers |= request == "drop timers"
                link.send(self._take())

    def _take(self) -> list[Call]:
        calls, self._calls = self._calls, []
        threads = {each.ident: each.name for each in threading.enumerate()}
        return [
            (threads.get(thread, "ended"), code.co_filename, code.co_qualname, depth)
            for thread, code, depth in calls
            if code.co_filename != __file__ and code.co_name not in _WHILE_WAITING
        ]


if __name__ == "__main__":
    _Recorder().install(Path(sys.argv[sys.argv.index("--config") + 1]).with_name(SOCKET))
    main()
