"""Paging with counts, in both directions, while the store changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from random import Random

import pytest

from chaos.sim.world.memory_tables import MemoryTables
from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.server.machine import counts
from raftstate.server.machine.counts import KeyCounter
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.reader import BY_KEY_DESCENDING, RangePage, Reader, Sort
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import KeyValue
from raftstate.server.storage.state.state import StateStore
from tests.server.machine.chronicle import AWKWARD_KEYS
from tests.server.machine.rig import CLUSTER, MEMBERS, Rig, Scanned, batch, compact, delete, entry, erase, put

KEYS = sorted({*AWKWARD_KEYS, *(b"k%02d" % number for number in range(30))})
BOUNDS = [b"", *KEYS, *(key.ljust(600, b"a") for key in AWKWARD_KEYS)]


class ModelledStore:
    """A machine over LMDB, and a plain copy of each of its revisions."""

    def __init__(self, state: StateStore) -> None:
        self.state = state
        with state.write() as tables:
            Machine.bootstrap(tables, CLUSTER, MEMBERS)
            self.machine = Machine(tables)
        self.pairs: list[dict[bytes, KeyValue]] = [{}, {}]

    def change(self, draw: Random) -> None:
        key, luck, pairs = draw.choice(KEYS), draw.random(), self.pairs
        if luck < 0.7:
            commands = [put(serial, key, draw.randbytes(2)) for serial in range(draw.choice((1, 1, 1, 40)))]
            for command in commands:
                old = pairs[-1].get(key, KeyValue(key, b"", len(pairs), 0, 0))
                new = KeyValue(key, command.put.value, old.create_revision, len(pairs), old.version + 1)
                pairs.append(pairs[-1] | {key: new})
        elif luck < 0.9:
            end = draw.choice(KEYS[KEYS.index(key) :][:5]) + b"\0"
            commands = [delete(1, key, end)]
            kept = {each: pair for each, pair in pairs[-1].items() if not key <= each < end}
            if kept != pairs[-1]:
                pairs.append(kept)
        elif luck < 0.98:
            commands = [erase(1, key, keep_other_history=True)]
            pairs += [pairs[-1]] * (1 + (key in pairs[-1]))
            for state in pairs:
                state.pop(key, None)
        else:
            commands = [compact(1, draw.randrange(1, len(pairs)))]
        with self.state.write() as tables:
            self.machine.apply(tables, [entry(self.machine.applied_index + 1, batch(*commands))])
            self.machine.sweep(tables, 20)
            if draw.random() < 0.1:
                tables.flush()
        assert self.machine.revision == len(pairs) - 1

    def check_pages(self, counter: KeyCounter, draw: Random) -> Iterator[None]:
        """Page through random ranges for ever, one page in each step."""
        while True:
            start, end = draw.choice([b"", draw.choice(BOUNDS)]), draw.choice([None, draw.choice(BOUNDS)])
            revision = max(1, self.machine.revision - draw.choice((0, 0, 1, 30, 300)))
            sort, more = draw.choice((None, BY_KEY_DESCENDING)), True
            while more and revision >= self.machine.compacted_revision:
                ordered = sorted(self.pairs[revision].items(), reverse=bool(sort))
                wanted = [pair for key, pair in ordered if start <= key and (end is None or key < end)]
                limit = draw.choice((1, 2, 3, 15))
                more = len(wanted) > limit
                with self.state.read() as tables:
                    reader = Reader(tables, counter)
                    page = reader.range(start, end, limit=limit, revision=revision, sort=sort)
                    assert page == RangePage(wanted[:limit], more, len(wanted))
                    assert reader.range(start, end, revision=revision, count_only=True).count == len(wanted)
                if more:
                    start, end = (start, page.kvs[-1].key) if sort else (page.kvs[-1].key + b"\0", end)
                yield


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_pages_of_a_random_history_match_plain_copies(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counts, "_KEYS_MIN", 0)
    monkeypatch.setattr(counts, "_KEYS_PER_CHANGE", (0, 1, 16)[seed % 3])
    draw, counter = Random(seed), KeyCounter()
    store = ModelledStore(StateStore.create(tmp_path, 256 << 20))
    try:
        pagers = [store.check_pages(counter, draw) for _ in range(4)]
        for _ in range(150):
            store.change(draw)
            for pager in draw.choices(pagers, k=4):
                next(pager)
    finally:
        store.state.close(clean=False)


class Touched(Scanned):
    """Tables that also note single reads, and how many rows the counts by page headers have covered."""

    def __init__(self, tables: MemoryTables) -> None:
        self._tables = tables
        self.rows = self.counted = 0

    def get(self, table: Table, key: bytes) -> bytes | None:
        self.rows += 1
        return self._tables.get(table, key)

    def limit_values(self, bytes_max: float) -> float:
        return self._tables.limit_values(bytes_max)

    def count_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        count = self._tables.count_between(table, start, end)
        self.counted += count
        return count


def fill(rig: Rig, numbers: range, name: bytes = b"k%04d") -> int:
    for at in range(0, len(numbers), 500):
        rig.run(batch(*(put(number, name % number) for number in numbers[at : at + 500])))
    return rig.machine.revision


def page_counts(open_reader: Callable[[], Reader], sort: Sort | None, counts_apart: bool) -> Iterator[int]:
    """Yield the count of each page of 20 keys. The first page chooses the revision."""
    start, end, revision, more = b"k", b"l", 0, True
    while more:
        reader = open_reader()
        page = reader.range(start, end, limit=20, revision=revision, sort=sort, skip_count=counts_apart)
        yield (reader.range(start, end, revision=revision, count_only=True) if counts_apart else page).count
        start, end = (start, page.kvs[-1].key) if sort else (page.kvs[-1].key + b"\0", end)
        revision, more = revision or reader.revision, page.more


@pytest.mark.parametrize(
    "since", ["nothing", "updates", "new keys", "one delete of all", "one delete of others"]
)
def test_several_pagers_touch_rows_in_proportion_to_the_keys(since: str) -> None:
    def touched(keys: int) -> tuple[int, int]:
        rig, counter = Rig(), KeyCounter()
        fill(rig, range(keys), b"other%04d")
        fill(rig, range(keys))
        tables, pagers = Touched(rig.tables), []
        for counts_apart in (False, True):
            fill(rig, range(1))
            for sort in (None, BY_KEY_DESCENDING):
                pagers.append(page_counts(lambda: Reader(tables, counter), sort, counts_apart))
                assert next(pagers[-1]) == keys
        if since in ("updates", "new keys"):
            fill(rig, range(0, keys, 2), b"k%04d" if since == "updates" else b"k%04d+")
        elif since != "nothing":
            rig.write(delete(1, b"k" if since == "one delete of all" else b"o", b"p"))
        assert list(zip_longest(*pagers)) == [(left,) * 4 for left in range(keys - 20, 0, -20)]
        return tables.rows, tables.counted

    (rows, counted), (more_rows, more_counted) = touched(300), touched(900)
    assert more_rows < 3.5 * rows
    assert more_counted < 3.5 * counted


@pytest.mark.parametrize("is_past", [False, True])
def test_the_last_key_and_its_count_need_few_rows(is_past: bool) -> None:
    rig = Rig()
    past = fill(rig, range(500))
    rig.write(delete(1, b"k0499"))
    tables = Touched(rig.tables)
    page = Reader(tables).range(b"k", b"l", limit=1, sort=BY_KEY_DESCENDING, revision=past * is_past)
    assert (page.kvs[0].key, page.count) == ((b"k0499", 500) if is_past else (b"k0498", 499))
    assert tables.rows < 20


def test_a_small_range_is_not_counted_by_way_of_a_large_one() -> None:
    rig = Rig()
    past = fill(rig, range(500))
    fill(rig, range(100))
    tables = Touched(rig.tables)
    reader = Reader(tables)
    assert reader.range(b"k", b"l", revision=past, count_only=True).count == 500
    tables.rows = 0
    assert reader.range(b"k0495", b"l", revision=past, count_only=True).count == 5
    assert tables.rows == 5


def test_a_remembered_count_does_not_hide_an_erase_or_a_compaction() -> None:
    rig, counter = Rig(), KeyCounter()
    past = fill(rig, range(300))

    def count(tables: MemoryTables) -> int:
        return Reader(tables, counter).range(b"k", b"l", revision=past, count_only=True).count

    before = rig.tables.copy()
    rig.write(erase(1, b"k0007", keep_other_history=True))
    assert [count(before), count(rig.tables), count(before)] == [300, 299, 300]
    rig.write(compact(1, past + 1))
    with pytest.raises(OutOfRangeError):
        count(rig.tables)


def test_rows_out_of_order_end_a_descending_read(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig()
    past = fill(rig, range(100)) - 1
    scan_back = rig.tables.scan_back
    monkeypatch.setattr(rig.tables, "scan_back", lambda table, start, _: scan_back(table, start, None))
    with pytest.raises(DataLossError, match="out of order"):
        rig.reader.range(b"k", b"l", revision=past, sort=BY_KEY_DESCENDING)
