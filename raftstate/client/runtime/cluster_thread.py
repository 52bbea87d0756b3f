"""The thread shared by all sync clients of clusters in this process.

It starts with the first client and ends with the last. A signal handler may take or release it while it
interrupts code that is doing the same (see `loop_calls`). So nobody holds a lock: threads share a dict and a
list with atomic operations.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection
from typing import Any

from raftstate._util.exit_cleanup import at_end
from raftstate._util.loop_calls import Call, CallQueue, Outcome
from raftstate._util.tasks import Tasks
from raftstate._util.threads import OwnThread
from raftstate.client.runtime import fork
from raftstate.errors import ClosedError

DRAIN_S = 1.0
"""How long calls have to learn that their client was closed."""


async def drain(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Wait until tasks have ended. Cancel those that take too long."""
    if tasks:
        _, unfinished = await asyncio.wait(tasks, timeout=DRAIN_S)
        await Tasks(unfinished).stop()


class ClusterThread:
    """Implements `loop_thread.SharedLoop`. `share_thread` makes it."""

    def __init__(self) -> None:
        self.ended: Outcome[None] = Outcome()
        self._loop = _new_event_loop()
        self._call_queue = CallQueue(self._loop, lambda: ClosedError("the client was closed"))
        self._users: list[None] = []
        """One item for each user."""
        self._unused = asyncio.Event()
        self._holds_grpc = False
        OwnThread("raftstate-client", self._serve).start()

    def begin(self, call: Call[Any]) -> None:
        """Run a call on the loop. If the loop has ended, the call fails with `ClosedError`."""
        self._call_queue.begin(call)

    def share(self) -> bool:
        """Add a user, from any thread. False: the thread is ending, so new users need another one."""
        self._users.append(None)
        # Register first, then check. `remove_user` does it the other way round.
        if _threads.open.get(_OPEN) is self:
            return True
        self.begin(Call(self.remove_user()))
        return False

    async def remove_user(self) -> bool:
        """Remove a user, on the loop. Return whether the loop now ends because it was the last."""
        self._users.pop()
        if not self._users:
            self._refuse_new_users()
        if not self._users:  # again, because another thread may have added a user in between
            self._unused.set()
            return True
        if not self._holds_grpc and fork.uses_grpc():
            import grpc.aio  # it is loaded already

            # When a process's last channel is garbage collected, gRPC removes its reader from each loop that
            # had one, on whatever thread that happens. A running loop can't tolerate that.
            grpc.aio.init_grpc_aio()
            self._holds_grpc = True
        return False

    def _refuse_new_users(self) -> None:
        if _threads.open.get(_OPEN) is self:
            del _threads.open[_OPEN]

    async def end(self) -> None:
        """End the thread, even if it has users. Runs on the loop."""
        self._refuse_new_users()
        self._unused.set()

    def _serve(self) -> None:
        _threads.running.add(self)
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_until_complete(self._run())
        finally:
            self._loop.close()
            _threads.running.discard(self)
            self.ended.succeed(None)

    async def _run(self) -> None:
        await self._unused.wait()
        await self._call_queue.close()
        await drain(asyncio.all_tasks() - {asyncio.current_task()})
        if self._holds_grpc:
            import grpc.aio

            grpc.aio.shutdown_grpc_aio()


def _new_event_loop() -> asyncio.AbstractEventLoop:
    """uvloop takes about a fifth less processor time per call. It does not exist for Windows."""
    if sys.platform == "win32":
        return asyncio.SelectorEventLoop()  # Windows' default loop can't wait for PostgreSQL's sockets
    import uvloop

    return uvloop.new_event_loop()


_OPEN = "open"


class _Threads:
    """The threads in this process.

    `open`: has the thread for new clients, if any, under `_OPEN`. `running`: that thread and those that are
    ending.
    """

    def __init__(self) -> None:
        self._forget()
        fork.reset_in_child(self)

    def _forget(self) -> None:
        self.open: dict[str, ClusterThread] = {}
        self.running: set[ClusterThread] = set()

    def _reset_after_fork(self) -> None:
        fork.kept.append((self.open, self.running))
        self._forget()


_threads = _Threads()


def share_thread() -> ClusterThread:
    """Return the thread for one more user. Each call needs a matching `remove_user`."""
    while True:
        thread = _threads.open.get(_OPEN)
        if thread is None:
            made = ClusterThread()
            thread = _threads.open.setdefault(_OPEN, made)
            if thread is not made:  # another thread or a signal handler was faster
                made.begin(Call(made.end()))
        if thread.share():
            return thread


def _end_all() -> None:
    for thread in list(_threads.running):
        if not thread._call_queue.is_inherited:
            thread.begin(Call(thread.end()))
            thread.ended.result()


at_end(_end_all)
