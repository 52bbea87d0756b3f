"""The pages of scans are read on the event loop, in slices, unless that would take long."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import Any
from unittest.mock import Mock

import pytest

from raftstate.server.machine.limits import PAIR_OVERHEAD_BYTES_MAX
from raftstate.server.machine.reader import BY_KEY_DESCENDING, RangePage, Reader, Sort
from raftstate.server.node import reader as reader_module
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.reader import LocalReader, ShortRanges
from raftstate.server.storage.waits import WaitBudget
from tests.server.machine.rig import Rig, Scanned, batch, delete, put

PAGE: Any = {"keys_only": False, "count_only": False, "skip_count": True}
both_ways = pytest.mark.parametrize("sort", [None, BY_KEY_DESCENDING], ids=["ascending", "descending"])


@pytest.fixture
def thread() -> Iterator[Mock]:
    with ThreadPoolExecutor(1) as executor:
        yield Mock(wraps=executor)


def local(reader: Reader, thread: Mock) -> LocalReader:
    ranges = ShortRanges(LoopClock(asyncio.get_running_loop()))
    return LocalReader(reader, Mock(), Mock(), thread, thread, WaitBudget(), ranges, Mock(), Mock())


def fill(rig: Rig, prefix: bytes, count: int, value: bytes = b"v") -> int:
    for start in range(0, count, 500):
        numbers = range(start, min(count, start + 500))
        rig.run(batch(*(put(number, prefix + b"%04d" % number, value) for number in numbers)))
    return rig.machine.revision


@both_ways
async def test_slices_give_the_same_page_as_one_read(
    sort: Sort | None, thread: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader_module, "SHORT_RANGE_KEYS", 3)
    monkeypatch.setattr(reader_module, "_SLICE_ROWS_MAX", 8)
    rig = Rig()
    fill(rig, b"a", 6)
    past = fill(rig, b"c", 6)
    fill(rig, b"b", 9)
    rig.run(batch(delete(1, b"a0003"), put(2, b"c0003", bytes(500))))
    state, pair_bytes = local(rig.reader, thread), len(b"a0000v") + PAIR_OVERHEAD_BYTES_MAX
    sizes = [1, 1 << 20, *(pairs * pair_bytes + more for pairs in (3, 4, 6) for more in (-1, 0, 1))]
    for revision, limit, bytes_max, end in product((0, past), (0, 1, 3, 4, 6, 12, 99), sizes, (b"b", None)):
        asked = {"limit": limit, "bytes_max": bytes_max, "revision": revision, "sort": sort, **PAGE}
        assert await state.range(b"", end, **asked) == rig.reader.range(b"", end, **asked)
        await asyncio.sleep(0)


@pytest.mark.parametrize("is_past", [False, True])
@both_ways
async def test_a_long_page_needs_no_thread_and_reads_few_rows_in_a_turn(
    sort: Sort | None, is_past: bool, thread: Mock
) -> None:
    rig = Rig()
    past = fill(rig, b"a", 2_000)
    fill(rig, b"a", 100 if sort else 500)  # backwards, a slice of only changed keys is a long search
    tables, rows_at_turns = Scanned(rig.tables), [0]
    state = local(Reader(tables), thread)
    reading = asyncio.create_task(
        state.range(
            b"", None, limit=2_000, bytes_max=1 << 20, revision=past if is_past else 0, sort=sort, **PAGE
        )
    )
    while not reading.done():
        await asyncio.sleep(0)
        rows_at_turns.append(tables.rows - sum(rows_at_turns))
    assert len(reading.result().kvs) == 2_000
    assert not thread.submit.called
    assert max(rows_at_turns) < (700 if sort and is_past else 300)


@pytest.mark.parametrize("obstacle", ["deleted keys", "newer keys", "large newer values"])
@both_ways
async def test_a_long_search_in_the_past_goes_to_the_thread(
    sort: Sort | None, obstacle: str, thread: Mock
) -> None:
    rig = Rig()
    past = fill(rig, b"z", 1)
    if obstacle == "large newer values":
        for _ in range(8):
            fill(rig, b"z", 1, bytes(1 << 20))
    else:
        fill(rig, b"b", 1_500)
    if obstacle == "deleted keys":
        rig.run(batch(delete(1, b"b", b"c")))
        past = rig.machine.revision
        fill(rig, b"z", 1)
    page = await local(rig.reader, thread).range(
        b"", None, limit=1, bytes_max=99, revision=past, sort=sort, **PAGE
    )
    assert page == RangePage([rig.reader.get(b"z0000", revision=past)], more=False, count=0)
    assert thread.submit.call_count == 1


async def test_a_long_page_asks_the_pacer_between_its_slices_and_a_short_one_does_not(thread: Mock) -> None:
    rig = Rig()
    fill(rig, b"a", 1_000)
    state = local(rig.reader, thread)
    state._sleep_s = Mock(return_value=0.0)
    for limit, sleeps in ((reader_module.SHORT_RANGE_KEYS, 0), (1_000, 3)):
        assert (
            len((await state.range(b"", None, limit=limit, bytes_max=1 << 20, revision=0, **PAGE)).kvs)
            == limit
        )
        assert state._sleep_s.call_count == sleeps


@pytest.mark.parametrize(
    ("is_at_revision", "is_written", "slices"), [(True, True, 5), (True, False, 2), (False, True, 2)]
)
async def test_a_page_at_a_revision_yields_once_a_write_has_come_in_between(
    is_at_revision: bool, is_written: bool, slices: int, thread: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig()
    revision = fill(rig, b"a", 512)
    state, sleeps_s, sleep = local(rig.reader, thread), [], asyncio.sleep
    state._node_index = lambda: state.applied_index + is_written
    monkeypatch.setattr(reader_module.time, "thread_time", iter(range(100)).__next__)
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleeps_s.append(seconds) or sleep(0))
    asked = {"limit": 512, "bytes_max": 1 << 20, "revision": revision if is_at_revision else 0, **PAGE}
    assert await state.range(b"", None, **asked) == rig.reader.range(b"", None, **asked)
    assert sleeps_s == [0] + [reader_module._SLICE_COST] * (slices - 2)
