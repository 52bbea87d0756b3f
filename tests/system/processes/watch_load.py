"""The load for watches: a writer with a given rate and client processes with many watches. Compares the
acknowledged writes with the delivered events.

Every write has a unique number in its value. So each event can be identified, and missing, repeated and early
ones are counted exactly.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftstate import AsyncClient, IndefiniteError, Put, RaftstateError

ROOT = Path(__file__).resolve().parents[3]
SERIAL_DIGITS = 15
KEYS_OF_PREFIX = 100
TXN_EVERY = 50
"""One of this many writes is a transaction of two puts, whose events have the same revision."""
PACE_S = 0.005
"""Writes that are due within this time are sent together."""
LAST = b"~last"
"""The last key of each prefix ends with this. A watch that has delivered it has delivered everything."""
TIMEOUT_S = 30
UNDER_WAY = 100
"""How many writes may wait for their answers, so that a slow machine is not overloaded. With more, the rate
drops."""


def prefix_of(number: int) -> bytes:
    """Return the prefix of that number."""
    return b"watched/%05d/" % number


def serial_of(value: bytes) -> int:
    """Return the number in a written value."""
    return int(value[:SERIAL_DIGITS])


@dataclass
class Written:
    """The writes of a `Writer` that may have taken effect. `acknowledged`: serial -> revision."""

    prefixes: int
    acknowledged: dict[int, int] = field(default_factory=dict)
    unknown: set[int] = field(default_factory=set)


class Writer:
    """Writes `per_s` times a second, to all prefixes in turn.

    Args:
        client: the cluster's client.
        prefixes: how many there are; each has `KEYS_OF_PREFIX` keys.
        value_bytes: the size of each value.
    """

    def __init__(self, client: AsyncClient, *, per_s: float, prefixes: int, value_bytes: int = 100) -> None:
        self.written = Written(prefixes)
        self._client = client
        self._per_s = per_s
        self._prefixes = prefixes
        self._filler = b"." * (value_bytes - SERIAL_DIGITS)
        self._tasks: set[asyncio.Task[None]] = set()
        self._progress = asyncio.Event()
        self._number = 0
        self._pacer = asyncio.create_task(self._pace())

    async def _pace(self) -> None:
        began = time.perf_counter()
        while True:
            due = int((time.perf_counter() - began) * self._per_s)
            while self._number < due and len(self._tasks) < UNDER_WAY:
                task = asyncio.create_task(self._write(self._number))
                self._number += 1
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(PACE_S)

    async def _write(self, number: int) -> None:
        prefix = prefix_of(number % self._prefixes)
        place = number // self._prefixes % KEYS_OF_PREFIX
        serials = [2 * number] if number % TXN_EVERY else [2 * number, 2 * number + 1]
        puts = [
            Put(prefix + b"%05d-%d" % (place, serial % 2), b"%0*d" % (SERIAL_DIGITS, serial) + self._filler)
            for serial in serials
        ]
        await self._send(serials, puts)

    async def _send(self, serials: Sequence[int], puts: Sequence[Put]) -> None:
        written = self.written
        try:
            if len(puts) == 1:
                result = await self._client.put(puts[0].key, puts[0].value, timeout=TIMEOUT_S)
                revision = result.revision
            else:
                txn = self._client.txn().then(*puts)
                revision = (await txn.commit(timeout=TIMEOUT_S)).revision
        except IndefiniteError:
            written.unknown.update(serials)
        except RaftstateError:
            pass  # refused
        else:
            written.acknowledged.update(dict.fromkeys(serials, revision))
            self._progress.set()

    async def until(self, acknowledged: int, *, timeout_s: float = 60) -> None:
        """Wait until this many writes were acknowledged in total. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout_s):
            while len(self.written.acknowledged) < acknowledged:
                self._progress.clear()
                await self._progress.wait()

    @property
    def total(self) -> int:
        """How many writes were acknowledged."""
        return len(self.written.acknowledged)

    async def finish(self) -> Written:
        """Stop, wait for the last answers, and then write the last key of each prefix."""
        self._pacer.cancel()
        await asyncio.gather(*self._tasks)
        start = -(-self._number // self._prefixes) * self._prefixes
        for number in range(start, start + self._prefixes):
            serial = 2 * number
            put = Put(prefix_of(number % self._prefixes) + LAST, b"%0*d" % (SERIAL_DIGITS, serial))
            await self._send([serial], [put])
        return self.written


class WatchProcess:
    """A client process with watches (`tests.system.processes.watch_client`).

    Args:
        url: the cluster's URL.
        watches: how many watches are read; they are spread over the prefixes.
        prefixes: the number of prefixes.
        unread: how many additional watches are never read.
    """

    def __init__(self, url: str, *, watches: int, prefixes: int, unread: int = 0) -> None:
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.system.processes.watch_client",
                url,
                *map(str, (watches, prefixes, unread)),
            ],
            stdout=subprocess.PIPE,
            cwd=ROOT,
        )

    def send_signal(self, number: int) -> None:
        """Send it a signal."""
        self._process.send_signal(number)

    def wait_ready(self) -> None:
        """Wait until all its watches exist. Raises `RuntimeError` if the process has ended."""
        self._line()

    def events(self) -> list[tuple[int, int, int]]:
        """Wait until each watch that is read has delivered the last key of its prefix. Return the (watch,
        revision, serial) of all events, in the order of arrival.

        Raises `RuntimeError` if the process ended early.
        """
        return [(watch, revision, serial) for watch, revision, serial in json.loads(self._line())]

    def close(self) -> None:
        """End it."""
        self._process.kill()
        self._process.communicate()

    def _line(self) -> bytes:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the watching process ended with exit code {self._process.wait()}")
        return line


@dataclass(frozen=True)
class Verdict:
    """The number of delivered events, and of wrong ones, which should all be 0.

    `missing`: acknowledged, but not delivered. `disordered`: delivered after a later one, or twice.
    `foreign`: never written, refused, or with the wrong prefix or revision.
    """

    delivered: int
    missing: int
    disordered: int
    foreign: int

    @property
    def is_sound(self) -> bool:
        """Whether each watch delivered every event once and in order."""
        return not (self.missing or self.disordered or self.foreign)


def judge(events: Iterable[tuple[int, int, int]], watches: int, written: Written) -> Verdict:
    """Compare the delivered events, (watch, revision, serial), with the acknowledged writes."""
    expected: list[dict[int, int]] = [{} for _ in range(written.prefixes)]
    for serial, revision in written.acknowledged.items():
        expected[serial // 2 % written.prefixes][serial] = revision
    missing = sum(len(expected[watch % written.prefixes]) for watch in range(watches))
    last = [(0, 0)] * watches
    delivered = disordered = foreign = 0
    for watch, revision, serial in events:
        delivered += 1
        if (revision, serial) <= last[watch]:
            disordered += 1
            continue
        # Serials also ascend within a transaction.
        last[watch] = (revision, serial)
        is_own = serial // 2 % written.prefixes == watch % written.prefixes
        if is_own and expected[watch % written.prefixes].get(serial) == revision:
            missing -= 1
        elif not is_own or serial not in written.unknown:
            foreign += 1
    return Verdict(delivered, missing, disordered, foreign)
