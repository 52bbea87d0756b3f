"""The load of `make docker`: clients that write all the time, and remember what was acknowledged."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable

from raftstate.client import Client
from raftstate.errors import FailedPreconditionError, IndefiniteError, RaftstateError

WRITERS = 4
ENOUGH = 200
"""Writes that must be acknowledged before the next fault, to show that the cluster works."""
TIMEOUT_S = 120.0


class Load:
    """Clients that write new keys, each one write at a time."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._numbers = itertools.count()
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._write) for _ in range(WRITERS)]
        self.acknowledged: set[str] = set()
        self.refused: set[str] = set()
        self.unknown: set[str] = set()

    def start(self) -> None:
        """Start writing."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Begin no more writes, and wait for the open ones."""
        self._over.set()
        for thread in self._threads:
            thread.join()

    def go_on(self) -> None:
        """Return when enough writes were acknowledged that began after this call."""
        first = next(self._numbers)
        wait_for(
            "acknowledged writes", lambda: sum(int(key) > first for key in tuple(self.acknowledged)) >= ENOUGH
        )

    def check(self, client: Client) -> None:
        """Raise FailedPreconditionError if a store lacks an acknowledged write, or has a refused one."""
        stored = {pair.key.decode(): pair.value.decode() for pair in client.scan(prefix="")}
        lost = {key for key in self.acknowledged if stored.get(key) != key}
        appeared = self.refused & stored.keys()
        tell(f"{len(self.acknowledged):,} writes were acknowledged, {len(lost)} of them are lost")
        tell(f"{len(self.refused):,} were refused, and the outcome of {len(self.unknown):,} is unknown")
        if lost or appeared:
            raise FailedPreconditionError(f"lost: {sorted(lost)}; refused, but stored: {sorted(appeared)}")

    def _write(self) -> None:
        while not self._over.is_set():
            key = str(next(self._numbers))
            try:
                self._client.put(key, key.encode())
            except IndefiniteError:
                self.unknown.add(key)
            except RaftstateError:
                self.refused.add(key)
            else:
                self.acknowledged.add(key)


def wait_for(what: str, is_so: Callable[[], bool]) -> None:
    """Wait until something is so. Raises FailedPreconditionError if that takes too long."""
    deadline = time.monotonic() + TIMEOUT_S
    while not is_so():
        if time.monotonic() > deadline:
            raise FailedPreconditionError(f"waited {TIMEOUT_S:g} s for {what}, without success")
        time.sleep(0.1)


def tell(what: str) -> None:
    """Report progress."""
    print(what, flush=True)
