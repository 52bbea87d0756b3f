"""Random writes, compactions and reads: every watch gets each of its changes once."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from raftstate.server.machine.types import KeyValue
from raftstate.server.node.service import WatchSpec
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.node.watch.scan import EVENT_OVERHEAD_BYTES, SliceLimits
from raftstate.server.node.watch.stream import Watches
from raftstate.server.storage.waits import ColdError
from tests.server.machine.rig import delete, put
from tests.server.node.watch.rig import Reader, WatchRig, as_tuple, check_memory, create, spec


@dataclass(frozen=True)
class ModelChange:
    """A change in the test's own model of the store."""

    revision: int
    key: bytes
    value: bytes | None
    previous: bytes | None


class Chronicle:
    """A model of the store that records all changes, and is made without the machine."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = 0
        self.keys: dict[bytes, bytes] = {}
        self.changes: list[ModelChange] = []

    def put(self, key: bytes, value: bytes) -> None:
        self.revision += 1
        self.changes.append(ModelChange(self.revision, key, value, self.keys.get(key)))
        self.keys[key] = value

    def delete(self, start: bytes, end: bytes) -> None:
        gone = sorted(key for key in self.keys if start <= key < (end or start + b"\x00"))
        self.revision += bool(gone)
        for key in gone:
            self.changes.append(ModelChange(self.revision, key, None, self.keys.pop(key)))

    def wanted(self, wanted: WatchSpec, first_revision: int) -> list[ModelChange]:
        return [
            change
            for change in self.changes
            if change.revision >= first_revision
            and wanted.start <= change.key
            and (wanted.end is None or change.key < wanted.end)
            and not (wanted.no_put if change.value is not None else wanted.no_delete)
        ]


@dataclass
class Client:
    """A stream, and the events that each of its watches has received."""

    stream: Watches
    is_read: bool
    specs: dict[int, WatchSpec] = field(default_factory=dict)
    first: dict[int, int] = field(default_factory=dict)
    got: dict[int, list[tuple[int, bytes, bytes | None, KeyValue | None]]] = field(default_factory=dict)
    ended: dict[int, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.reader = Reader(self.stream)

    def read(self, rig: WatchRig, chronicle: Chronicle) -> bool:
        """Read and check the news, or begin to wait for them. Return whether there were any."""
        news = self.reader.read()
        if news is None:
            return False
        for watch_id, first in news.created:
            self.first[watch_id] = first
        for watch_ids, events in news.events:
            for watch_id in watch_ids:
                assert watch_id in self.first
                assert watch_id not in self.ended
                self.got.setdefault(watch_id, []).extend(
                    (*as_tuple(event), event.prev_kv) for event in events
                )
        for watch_id in news.progress:
            self.check(watch_id, chronicle, up_to=news.revision)
        for end in news.ended:
            assert end.watch_id not in self.ended
            self.ended[end.watch_id] = type(end.error).__name__
            if end.error is not None:
                assert end.compacted_revision <= chronicle.compacted
        assert news.revision <= rig.machine.revision
        return True

    def check(self, watch_id: int, chronicle: Chronicle, *, up_to: int = 0) -> None:
        """Check that a watch has received its events in order from its beginning on, and all of them up to
        revision `up_to`."""
        wanted = self.specs[watch_id]
        expected = chronicle.wanted(wanted, self.first[watch_id])
        got = self.got.get(watch_id, [])
        assert [each[:3] for each in got] == [
            (change.revision, change.key, change.value) for change in expected[: len(got)]
        ]
        assert all(change.revision > up_to for change in expected[len(got) :])
        for change, (_, _, _, previous) in zip(expected, got, strict=False):
            if not wanted.prev_kv:
                assert previous is None
            elif previous is None:
                assert change.previous is None or change.revision <= chronicle.compacted
            else:
                assert previous.value == change.previous


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
async def test_every_watch_receives_each_of_its_changes_once(seed: int) -> None:
    await run_random(seed, rounds=300)


@pytest.mark.prove
@pytest.mark.parametrize("seed", range(100, 130))
async def test_every_watch_receives_each_of_its_changes_once_in_long_runs(seed: int) -> None:
    await run_random(seed, rounds=2_000)


async def run_random(seed: int, rounds: int) -> None:
    rng = random.Random(seed)
    limits = WatchLimits(
        stream_bytes=rng.choice([1_500, 4_000, 20_000]),
        total_bytes=rng.choice([1_500, 9_000, 1 << 20]),
        groups=rng.choice([1, 3, 100]),
        on_loop=SliceLimits(rng.choice([2, 4, 15]), 10_000, rng.choice([1, 20])),
        on_thread=SliceLimits(rng.choice([3, 20, 50]), rng.choice([300, 10_000]), 40),
    )
    rig, chronicle = WatchRig(limits), Chronicle()
    if seed % 2:
        make_cold(rig, random.Random(seed))
    clients = [Client(rig.open(), is_read=n % 3 != 0) for n in range(8)]
    next_id = 0
    busy = 0.9
    for _ in range(rounds):
        client = rng.choice(clients)
        choice = rng.random()
        if choice < 0.35:
            write(rig, chronicle, rng)
        elif choice < 0.55:
            if client.is_read or rng.random() < 0.02:
                client.read(rig, chronicle)
            if rng.random() < 0.3:
                client.reader.stop()
        elif choice < 0.65:
            next_id += 1
            client.specs[next_id] = wanted = random_spec(next_id, rng, chronicle)
            await create(client.stream, wanted)
        elif choice < 0.68:
            if client.specs:
                client.stream.cancel(rng.choice(list(client.specs)))
        elif choice < 0.69:
            client.stream.request_progress()
        elif choice < 0.70:
            chronicle.compacted = max(chronicle.compacted, rng.randint(0, chronicle.revision))
            rig.compact(chronicle.compacted)
        elif choice < 0.72:
            rig.sweep()
        elif choice < 0.73:
            busy = rng.choice([0.1, 0.5, 0.9])
        elif choice < 0.735:
            client.stream.close()
            clients[clients.index(client)] = Client(rig.open(), client.is_read)
        elif rng.random() < busy:
            rig.clock.advance(rng.choice([0, 0.001, 0.002, 0.002, 0.004, 0.02, 0.7]))
        elif rig.jobs:
            rig.run_job()
        check_memory(rig)
    for client in clients:
        client.reader.stop()  # a reader that was woken and does not take its news keeps the others waiting
    for client in clients:
        if not client.is_read:
            assert len(client.stream.pending) <= limits.stream_bytes / EVENT_OVERHEAD_BYTES + 1
        while True:
            if not client.read(rig, chronicle):
                rig.settle()
                if not client.read(rig, chronicle):
                    client.reader.stop()
                    break
        for watch_id in client.first:
            over = watch_id in client.ended
            client.check(watch_id, chronicle, up_to=0 if over else chronicle.revision)
        assert set(client.specs) == set(client.first) | set(client.ended)
        assert set(client.ended.values()) <= {"NoneType", "OutOfRangeError"}
    check_memory(rig)
    assert rig.hub.memory.pending_bytes == 0


def make_cold(rig: WatchRig, rng: random.Random) -> None:
    """Let passes begin cold at random, or meet a cold page at any change."""
    read = rig.hub._read

    def scan(*interval: Any) -> Iterator[tuple[bytes, bytes]]:
        for row in rig.machine_rig.tables.scan(*interval):
            if rng.random() < 0.1:
                raise ColdError
            yield row

    def read_cold(budget: object) -> Any:
        if budget is None or rig.is_on_thread:
            return read(None)
        return nullcontext(SimpleNamespace(get=rig.machine_rig.tables.get, scan=scan))

    rig.hub._read = read_cold
    rig.hub._budget.is_cold = lambda: rng.random() < 0.3


def write(rig: WatchRig, chronicle: Chronicle, rng: random.Random) -> None:
    """Apply a batch of some puts and deletes."""
    commands = []
    for serial in range(1, rng.choice([1, 1, 3, 20]) + 1):
        key = b"%c%d" % (rng.choice(b"abc"), rng.randrange(12))
        if rng.random() < 0.85:
            value = b"x" * rng.choice([1, 1, 10, 700]) + b"%d" % chronicle.revision
            commands.append(put(serial, key, value))
            chronicle.put(key, value)
        else:
            end = rng.choice([b"", b"c", b"b5"])
            commands.append(delete(serial, key, end))
            chronicle.delete(key, end)
    rig.hands_out_changes = rng.random() < 0.9
    rig.write(*commands)
    assert rig.machine.revision == chronicle.revision


def random_spec(watch_id: int, rng: random.Random, chronicle: Chronicle) -> WatchSpec:
    kind = rng.randrange(4)
    start = b"%c%d" % (rng.choice(b"abc"), rng.randrange(3))
    return spec(
        watch_id,
        b"" if kind == 3 else start[:1] if kind == 1 else start,
        prefix=kind == 1,
        end=None if kind == 3 else b"b9" if kind == 2 else b"",
        start=rng.choice(
            [
                0,
                rng.randint(1, chronicle.revision),
                max(1, chronicle.revision - rng.randrange(12)),
                chronicle.revision + rng.randint(1, 30),
            ]
        ),
        prev_kv=rng.random() < 0.3,
        progress_notify=rng.random() < 0.3,
        no_put=rng.random() < 0.1,
        no_delete=rng.random() < 0.1,
    )
