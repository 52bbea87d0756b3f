"""The clients that a worker's functions get as `job.store`."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftstate._util.loop_calls import Outcome
from raftstate._util.sync_wrapper import SyncWrapper
from raftstate.errors import FailedPreconditionError

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient
    from raftstate.client.sync_client import Client


class Clients:
    """The worker's own client, and further ones on first use: for its threads, or in a child process."""

    def __init__(self, own: Client | AsyncClient | None, connect: Callable[[bool], Any] | None) -> None:
        self._own = own
        self._connect = connect
        self._opened: dict[bool, Any] = {}
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        try:
            pickle.dumps(self._connect)
        except (pickle.PicklingError, AttributeError, TypeError):  # that matters only if a job asks
            return Clients, (None, None)
        return Clients, (None, self._connect)

    def get(self, *, is_async: bool) -> Client | AsyncClient:
        """Return a client for asyncio, or one for threads."""
        if self._own is not None and isinstance(self._own, SyncWrapper) != is_async:
            return self._own
        with self._lock:
            if is_async not in self._opened:
                if self._connect is None:
                    raise FailedPreconditionError(
                        "this process can't connect as its worker did; define the function of your Keyring at"
                        " the top of a module"
                    )
                self._opened[is_async] = self._connect(is_async)
            client: Client | AsyncClient = self._opened[is_async]
            return client

    async def close(self) -> None:
        """Close the client that the threads of an asyncio worker have opened."""
        if (client := self._opened.pop(False, None)) is None:
            return
        closed = Outcome[None]()

        def close() -> None:
            try:
                client.close()
            finally:
                closed.succeed(None)

        # Not on the loop's pool, which Python closes at the main thread's last line.
        threading.Thread(target=close, name="raftstate-closing").start()
        await closed
