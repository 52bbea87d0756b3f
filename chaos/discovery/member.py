"""A process with services, a candidate and a mirror. Arguments: the URL, its number, and its file for notes.

Even numbers use threads, and odd ones asyncio. Each line on stdin names a service: the first mention starts
it, and the second stops it. The process ends when its stdin is closed.

A leader never asks whether it still leads. It writes until the store refuses, so only the fence stops it.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Literal

import msgspec

import raftstate
from chaos.runner.notes import noting
from chaos.runner.tolerance import TIMEOUT_S, tolerating_outages
from raftstate import Delete, Put

MIRRORED = b"app/"
SERVICES, SETTINGS, ELECTION = MIRRORED + b"services/", MIRRORED + b"settings/", MIRRORED + b"election"
WRITER = SETTINGS + b"writer"
"""Each fenced write puts its leader's token here."""
TTL_S = 3.0
_SETTINGS_COUNT = 100
_WRITE_PAUSE_S, _VIEW_PAUSE_S = 0.1, 0.003

log = logging.getLogger(__name__)


class View(msgspec.Struct, tag=True):
    """The content of a mirror. `revision`: the snapshot's, or the mirror's just before `items`."""

    member: int
    call: Literal["snapshot", "items"]
    revision: int
    digest: str


class Refused(msgspec.Struct, tag=True):
    """The store has refused the write of a former leader."""

    member: int
    token: int


def digest(pairs: Iterable[tuple[object, bytes]]) -> str:
    """Return a hash of pairs that doesn't depend on their order."""
    return hashlib.blake2b(msgspec.msgpack.encode(sorted(pairs)), digest_size=8).hexdigest()


def _changes(token: int) -> Iterator[list[Put | Delete]]:
    """Yield a leader's transactions. Each deletes some settings, and gives the others a new value."""
    for count in itertools.count():
        operations: list[Put | Delete] = [Put(WRITER, b"%d" % token)]
        for number in range(_SETTINGS_COUNT):
            key = b"%s%d" % (SETTINGS, number)
            operations.append(Put(key, b"%d/%d" % (token, count)) if (number + count) % 7 else Delete(key))
        yield operations


def _start_thread(work: Callable[..., None], *arguments: object) -> None:
    """Start a thread whose failure ends the process, so that the run notices it."""

    def run() -> None:
        try:
            work(*arguments)
        except Exception:
            log.exception("a thread failed")
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


class Member:
    """`number`: the member's. `note` appends to its notes."""

    def __init__(self, number: int, note: Callable[[View | Refused], object]) -> None:
        self._number = number
        self._note = note

    def _note_views(self, mirror: raftstate.Mirror | raftstate.AsyncMirror) -> None:
        """Note each view that differs from the one before it."""
        last_items = last_snapshot = None
        while True:
            time.sleep(_VIEW_PAUSE_S)
            revision, items = mirror.revision, list(mirror.items())
            snapshot = mirror.snapshot()
            pairs = list(snapshot.items())
            if (revision, items) != last_items:
                self._note(View(self._number, "items", revision, digest(items)))
            if (snapshot.revision, pairs) != last_snapshot:
                self._note(View(self._number, "snapshot", snapshot.revision, digest(pairs)))
            last_items, last_snapshot = (revision, items), (snapshot.revision, pairs)

    def run_threads(self, url: str) -> None:
        """Run with the client for threads."""

        def serve(name: bytes, stop: threading.Event) -> None:
            while not stop.is_set():  # entering can fail in an outage
                with tolerating_outages(), store.register(SERVICES + name, name, ttl=TTL_S):
                    stop.wait()

        def lead() -> None:
            election = store.election(ELECTION, ttl=TTL_S)
            while True:
                with tolerating_outages(), election.campaign(b"%d" % self._number) as leadership:
                    token, fence = leadership.token, leadership.held()
                    for changes in _changes(token):
                        if not store.txn().when(fence).then(*changes).commit().succeeded:
                            break
                        time.sleep(_WRITE_PAUSE_S)
                    self._note(Refused(self._number, token))

        with raftstate.connect(url, timeout=TIMEOUT_S) as store, store.mirror(MIRRORED) as mirror:
            _start_thread(self._note_views, mirror)
            _start_thread(lead)
            stops: dict[bytes, threading.Event] = {}
            for line in sys.stdin.buffer:
                if line in stops:
                    stops.pop(line).set()
                else:
                    stops[line] = threading.Event()
                    _start_thread(serve, line.strip(), stops[line])

    async def run_tasks(self, url: str) -> None:
        """Run with the client for asyncio."""

        async def serve(name: bytes) -> None:
            while True:
                with tolerating_outages():
                    async with store.register(SERVICES + name, name, ttl=TTL_S):
                        await asyncio.Future()

        async def lead() -> None:
            election = store.election(ELECTION, ttl=TTL_S)
            while True:
                with tolerating_outages():
                    # `async with` would cancel a former leader before its late write.
                    leadership = await election.campaign(b"%d" % self._number)
                    token, fence = leadership.token, leadership.held()
                    try:
                        for changes in _changes(token):
                            if not (await store.txn().when(fence).then(*changes).commit()).succeeded:
                                break
                            await asyncio.sleep(_WRITE_PAUSE_S)
                        self._note(Refused(self._number, token))
                    finally:
                        await leadership.resign()

        lines = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        async with (
            raftstate.connect_async(url, timeout=TIMEOUT_S) as store,
            store.mirror(MIRRORED) as mirror,
            asyncio.TaskGroup() as group,
        ):
            _start_thread(self._note_views, mirror)
            group.create_task(lead())
            services: dict[bytes, asyncio.Task[None]] = {}
            async for line in lines:
                if line in services:
                    services.pop(line).cancel()
                else:
                    services[line] = group.create_task(serve(line.strip()))
            os._exit(0)  # the run has died, and its nodes with it: there is nothing to close


def _main(url: str, number: int, notes: Path) -> None:
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s member {number}: %(message)s")
    # With the default of 5 ms, a reader would hardly ever interrupt a mirror that applies a transaction.
    sys.setswitchinterval(1e-5)
    with noting(notes) as note:
        member = Member(number, note)
        if number % 2:
            asyncio.run(member.run_tasks(url))
        else:
            member.run_threads(url)


if __name__ == "__main__":
    _main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
