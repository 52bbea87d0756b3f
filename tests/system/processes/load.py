"""Writers that record their acknowledged writes, and the comparison of these with the cluster's contents."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from raftstate import AsyncClient, ClosedError, IndefiniteError, NoLeaderError, RaftstateError


@dataclass
class Ledger:
    """The answers that the writers got."""

    acknowledged: dict[bytes, int] = field(default_factory=dict)
    """key -> revision. Each of these keys is written once."""
    counted: dict[bytes, int] = field(default_factory=dict)
    """key -> number of acknowledged writes. These keys are written repeatedly."""
    unknown: dict[bytes, int] = field(default_factory=dict)
    """key -> number of writes with an unknown outcome."""
    refused: int = 0


class Load:
    """Writers in the background. Each waits for the answer before its next write."""

    def __init__(self, client: AsyncClient, *, writers: int, prefix: str) -> None:
        self.ledger = Ledger()
        self._client = client
        self._prefix = prefix
        self._stopping = False
        self._progress = asyncio.Event()
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(writers)]

    async def _write(self, writer: int) -> None:
        counter = f"{self._prefix}/counter/{writer}".encode()
        number = 0
        while not self._stopping:
            key = f"{self._prefix}/{writer}/{number:06d}".encode()
            number += 1
            await self._put(key, counted=False)
            await self._put(counter, counted=True)

    async def _put(self, key: bytes, *, counted: bool) -> None:
        ledger = self.ledger
        try:
            result = await self._client.put(key, b"v" * 100, timeout=20)
        except ClosedError:
            # A failed test closes the client. If the writers went on, the test would never end.
            self._stopping = True
        except IndefiniteError:
            ledger.unknown[key] = ledger.unknown.get(key, 0) + 1
        except (NoLeaderError, RaftstateError):
            ledger.refused += 1
        else:
            if counted:
                ledger.counted[key] = ledger.counted.get(key, 0) + 1
            else:
                ledger.acknowledged[key] = result.revision
            self._progress.set()

    async def until(self, acknowledged: int) -> None:
        """Wait until this many writes in all were acknowledged."""
        async with asyncio.timeout(60):
            while len(self.ledger.acknowledged) + sum(self.ledger.counted.values()) < acknowledged:
                self._progress.clear()
                await self._progress.wait()

    @property
    def total(self) -> int:
        """The number of acknowledged writes."""
        return len(self.ledger.acknowledged) + sum(self.ledger.counted.values())

    async def stop(self) -> Ledger:
        """Stop the writers after the writes that are in progress."""
        self._stopping = True
        await asyncio.gather(*self._tasks)
        return self.ledger


async def check(client: AsyncClient, ledger: Ledger, prefix: str) -> None:
    """Assert that every acknowledged write exists, and that none was applied twice."""
    found = {pair.key: pair async for pair in client.scan(prefix=f"{prefix}/", timeout=30)}
    lost = [key for key in ledger.acknowledged if key not in found]
    assert lost == []
    moved = [key for key, revision in ledger.acknowledged.items() if found[key].mod_revision != revision]
    assert moved == []
    counters = set(ledger.counted) | {key for key in found if b"/counter/" in key}
    twice = [key for key, pair in found.items() if key not in counters and pair.version != 1]
    assert twice == []
    for key in counters:
        acknowledged, unknown = ledger.counted.get(key, 0), ledger.unknown.get(key, 0)
        version = found[key].version if key in found else 0
        assert acknowledged <= version <= acknowledged + unknown, key
