"""Lets a sync client read on the calling thread, if its store is a file that this process can read itself.

The hand-over to the client's event loop takes longer than such a read. So the thread runs the call's own
coroutine, without a loop. If that needs to wait or to retry, it is dropped, and the loop runs the call anew.
That is harmless, because a read changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar, runtime_checkable

from raftstate._util.sync_wrapper import Run
from raftstate.client.connection.transport import Method, Request, Response

T = TypeVar("T")


class NeedsLoopError(RuntimeError):
    """Only the event loop can do this. asyncio, too, raises a `RuntimeError` where it misses its loop."""


@runtime_checkable
class ReadsInPlace(Protocol):
    """A transport factory that can answer a read on any thread."""

    async def read_in_place(self, method: Method[Request, Response], request: Request) -> Response:
        """Return the response without waiting, or raise `NeedsLoopError`."""


def has_loop() -> bool:
    """Return whether an event loop runs on this thread."""
    return asyncio._get_running_loop() is not None  # asyncio exports it; the other one is slow to raise


def run_in_place(read: Callable[[], Coroutine[Any, Any, T]], run: Run) -> T:
    """Return the result of a read. `run`: runs it on the client's loop, if it needs that."""
    if not has_loop():  # otherwise the read would take the caller's loop for its own
        coroutine = read()
        try:
            coroutine.send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        except RuntimeError:
            pass
        finally:
            coroutine.close()
    return run(read())
