"""A sync client's access to the thread with its event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from raftstate._util.exit_cleanup import at_end
from raftstate._util.loop_calls import Call, Outcome
from raftstate._util.threads import on_own_thread
from raftstate.client.async_client import AsyncClient
from raftstate.client.runtime import fork
from raftstate.client.runtime.cluster_thread import DRAIN_S, drain
from raftstate.errors import ClosedError, FailedPreconditionError


class SharedLoop(Protocol):
    """An event loop on its own thread, which runs as long as it has users."""

    ended: Outcome[None]
    """Set once the loop has ended."""

    def begin(self, call: Call[Any]) -> None:
        """Run a call on the loop. If the loop has ended, the call fails with `ClosedError`."""

    async def remove_user(self) -> bool:
        """Remove a user. Runs on the loop. Return whether the loop now ends because it has no users left."""


class LoopThread:
    """One client's share of a thread with an event loop, which other clients use, too.

    `loop`: acquired for this client, and released when the client is closed.
    """

    def __init__(self, loop: SharedLoop) -> None:
        self._loop = loop
        self._calls: set[Call[Any]] = set()

    def begin(self, call: Call[Any]) -> None:
        """Run one of the client's calls. If the loop has ended, the call fails."""
        self._calls.add(call)
        call.when_known(partial(self._calls.discard, call))
        self._loop.begin(call)

    def stop(self, client: AsyncClient) -> None:
        """Close the client, and end the thread unless others need it.

        This blocks even in a coroutine, because the caller may next copy, move or delete an embedded store's
        folder. Only the store's own threads don't wait, because the store would wait for itself.
        """
        if on_own_thread():
            self.abandon(client)
            return
        closing = Call(self._close_client(client))
        self._begin_closing(closing)
        # The loop has already ended, because the process is ending; or it is a parent's.
        with suppress(ClosedError, FailedPreconditionError):
            if closing.result():
                self._loop.ended.result()

    def abandon(self, client: AsyncClient) -> None:
        """Like `stop`, for the garbage collector, which may call it on any thread at any point. So it takes
        no lock and does not wait.
        """
        self._begin_closing(Call(_log_errors(self._close_client(client))))

    def _begin_closing(self, closing: Call[Any]) -> None:
        calls = _closing_calls.calls
        calls.add(closing)
        closing.when_known(partial(calls.discard, closing))
        self._loop.begin(closing)

    async def _close_client(self, client: AsyncClient) -> bool:
        """Close the client and release the loop. Return whether that ends the loop.

        Interrupted calls end first, because they need the client to undo things, such as a place in the queue
        for a lock. The other calls then learn that the client is closed, at the latest after their pause
        between attempts.
        """
        try:
            interrupted = [task for task in self._tasks() if task.cancelling()]
            if interrupted:
                await asyncio.wait(interrupted, timeout=DRAIN_S)
            await client.close()
        finally:
            await drain(self._tasks())
            ends = await self._loop.remove_user()
        return ends

    def _tasks(self) -> list[asyncio.Task[Any]]:
        tasks = [call.task for call in list(self._calls)]
        return [task for task in tasks if task is not None]


async def _log_errors(work: Coroutine[Any, Any, object]) -> None:
    """Await something whose errors nobody waits for. asyncio logs them."""
    try:
        await work
    except Exception as error:  # noqa: BLE001 - not swallowed
        context = {"message": "a client that nobody closed could not be closed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)


class _ClosingCalls:
    """`calls`: the calls that are closing clients. The process waits for them before it ends."""

    def __init__(self) -> None:
        self.calls: set[Call[Any]] = set()
        fork.reset_in_child(self)

    def _reset_after_fork(self) -> None:
        fork.kept.append(self.calls)
        self.calls = set()

    def wait(self) -> None:
        for call in list(self.calls):
            with suppress(ClosedError, asyncio.CancelledError):  # its loop has already ended
                call.result()


_closing_calls = _ClosingCalls()
at_end(_closing_calls.wait)
