"""A node's scrub begins with the part of the log that its start has left unverified."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import defaultdict
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftstate import connect_async
from raftstate.errors import DataLossError, RaftstateError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.verify import ROW_WORK
from raftstate.server.node.repair import scrub
from raftstate.server.node.repair.scrub import Scrubber
from raftstate.server.raft.types import HardState
from raftstate.server.storage.log import unverified
from raftstate.server.storage.log.log import LogStore
from tests.server.machine.rig import Rig, batch
from tests.server.machine.rig import put as put_command
from tests.server.storage.log_damage import closed_log, damage, large, spoil_head
from tests.server.storage.log_helpers import MAP_BYTES, entry, put
from tests.support.waiting import until_async


class ReportingScrubber:
    """A scrubber at rate 0 over a log, and the damage that it reports."""

    def __init__(self, log: LogStore) -> None:
        self.log_damage = 0
        self.verified = asyncio.Event()
        self.lost: list[RaftstateError] = []
        self.applier = SimpleNamespace(between_transactions=lambda job: job())
        self.scrubber = Scrubber(
            cast(Any, SimpleNamespace(record_sum_changes=lambda changes: None)),
            cast(Any, None),
            log,
            cast(Any, self.applier),
            cast(Any, SimpleNamespace(monotonic_ns=time.monotonic_ns)),
            rate_bytes_per_s=0,
            on_damage=lambda error, hidden: pytest.fail(f"damage of the state: {error}"),
            on_log_damage=self._count,
            on_log_lost=self.lost.append,
            on_log_verified=self.verified.set,
            may_scrub=lambda: False,
        )
        self.applier.may_cut = lambda: self.scrubber.may_cut_log(is_overdue=False)

    def _count(self) -> None:
        self.log_damage += 1


async def test_damaged_records_are_reported_also_at_rate_0(tmp_path: Path) -> None:
    closed_log(tmp_path / "log", [entry(i, data=b"payload %d" % i) for i in range(1, 9)], HardState(1, 1, 8))
    damage(tmp_path / "log", b"payload 3", b"paYload 3")
    log = LogStore.open(tmp_path / "log", map_bytes=MAP_BYTES, verify_after=8)
    told = ReportingScrubber(log)
    assert not told.applier.may_cut()
    told.scrubber.start()
    await until_async(lambda: told.log_damage == 1)
    assert told.applier.may_cut()
    assert (log.damaged, told.lost) == ((3,), [])
    await told.scrubber.close()
    log.close()


async def test_damage_beyond_single_records_is_reported_as_a_lost_log(tmp_path: Path) -> None:
    closed_log(tmp_path / "log", [large(i) for i in range(1, 9)], HardState(1, 1, 8))
    spoil_head(tmp_path / "log", 3)
    log = LogStore.open(tmp_path / "log", map_bytes=MAP_BYTES, verify_after=8)
    told = ReportingScrubber(log)
    told.scrubber.start()
    await until_async(lambda: bool(told.lost))
    assert "this node's log is damaged" in str(told.lost[0])
    assert told.log_damage == 0
    await told.scrubber.close()
    log.close()


async def slowly_verified(path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[LogStore, ReportingScrubber]:
    """Return a log whose remaining records a scrubber has begun to verify. To verify all of them takes more
    than 15 s."""
    closed_log(path, [large(i) for i in range(1, 9)], HardState(1, 1, 8))
    monkeypatch.setattr(unverified, "_STEPS_AT_ONCE", 1)
    monkeypatch.setattr(unverified, "_PAUSE_S", 1.0)
    log = LogStore.open(path, map_bytes=MAP_BYTES, verify_after=8)
    told = ReportingScrubber(log)
    told.scrubber.start()
    await asyncio.sleep(0.1)
    return log, told


async def test_a_node_that_stops_does_not_wait_for_the_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, told = await slowly_verified(tmp_path / "log", monkeypatch)
    await told.scrubber.close()
    assert not log.is_verified
    assert (told.log_damage, told.lost) == (0, [])
    log.close()


@pytest.mark.gate
@pytest.mark.parametrize("is_overdue", [False, True])
async def test_the_verification_speeds_up_when_the_log_grows_or_its_cut_is_overdue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_overdue: bool
) -> None:
    log, told = await slowly_verified(tmp_path / "log", monkeypatch)
    assert not told.applier.may_cut()
    if not is_overdue:
        put(log, [entry(9, data=bytes(scrub.GROWN_BYTES_MAX + (1 << 20)))])
    told.scrubber.may_cut_log(is_overdue=is_overdue)
    async with asyncio.timeout(10):  # shorter than an unhurried verification
        await told.verified.wait()
    assert told.applier.may_cut()
    await told.scrubber.close()
    log.close()


@pytest.mark.parametrize("rate", [0, 1 << 40])
async def test_a_damaged_snapshot_starts_a_scrub_of_the_state_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rate: int
) -> None:
    """This also holds at rate 0, at which there are no regular passes, and if a thread always applies."""
    monkeypatch.setattr(scrub, "PASS_S_MIN", 3_600)  # no regular pass may find the damage
    monkeypatch.setattr(scrub, "RETRY_S", 0.05)
    rig = Rig()
    rig.run(batch(put_command(1, b"a"), put_command(2, b"b")))
    closed_log(tmp_path / "log", [entry(1)], HardState(1, 1, 1))
    log = LogStore.open(tmp_path / "log", map_bytes=MAP_BYTES)
    found: list[DataLossError] = []
    scrubber = Scrubber(
        rig.machine,
        cast(Any, SimpleNamespace(path=tmp_path, read=lambda: nullcontext(rig.tables))),
        log,
        cast(Any, SimpleNamespace(is_busy=True, between_transactions=asyncio.get_running_loop().call_soon)),
        cast(Any, SimpleNamespace(monotonic_ns=time.monotonic_ns)),
        rate_bytes_per_s=rate,
        on_damage=lambda error, hidden: found.append(error),
        on_log_damage=lambda: pytest.fail("damage of the log"),
        on_log_lost=lambda error: pytest.fail(f"the log is lost: {error}"),
        on_log_verified=lambda: None,
        may_scrub=lambda: True,
    )
    scrubber.start()
    if rate:
        await until_async(lambda: scrubber.report.passed_ns is not None)
    rig.tables.lose(Table.INDEX, b"a")
    await asyncio.sleep(0.5)
    assert found == []
    scrubber.snapshot_damaged()
    await until_async(lambda: bool(found))
    await scrubber.close()
    log.close()


@pytest.mark.parametrize("rate", [1 << 30, 1 << 32])
async def test_a_pass_sleeps_for_what_it_reads_of_state_and_log_at_the_set_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rate: int
) -> None:
    rows, value = 300, bytes(1_000)
    path = tmp_path / "store"
    async with connect_async(f"embedded:{path}", timeout=60) as store:
        await asyncio.gather(*(store.put(f"k{number}", value) for number in range(rows)))

    sleeps_s: dict[str, float] = defaultdict(float)

    def sleep(seconds: float) -> None:
        sleeps_s[sys._getframe(2).f_code.co_name] += seconds

    monkeypatch.setattr(scrub, "time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic))
    monkeypatch.setenv("RAFTSTATE_SCRUB_RATE_BYTES_PER_S", str(rate))
    async with connect_async(f"embedded:{path}", timeout=60) as store:

        async def has_passed() -> bool:
            [node] = await store.status()
            return bool(node.scrub_age_ms)

        await until_async(has_passed)
    state_bytes = sleeps_s["_scrub_slices"] * rate
    log_bytes = sleeps_s["_verify_log_slice"] * rate
    assert 1 <= state_bytes / (rows * (ROW_WORK + len(value))) < 3
    assert 1 <= log_bytes / (rows * len(value)) < 2
