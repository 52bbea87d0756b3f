"""Rows that wait in memory: every reader sees one state, and every checkpoint has all of it."""

from __future__ import annotations

import errno
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftstate.errors import InvariantError, StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.space import FileSystem
from raftstate.server.storage.state import open_generation
from raftstate.server.storage.state.buffer import BYTES_MAX, ROWS_MAX
from raftstate.server.storage.state.open_generation import ReadTransaction, WriteTransaction
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.transactions import Rows
from tests.server.storage.state_model import Model, copy_model, empty_model, rows_in

KEYS = [b"%02d" % number for number in range(30)]


def write_both(store: StateStore, value: bytes) -> None:
    """Write a row that is buffered, and one that is not."""
    with store.write() as tables:
        tables.put(Table.INDEX, b"k", value)
        tables.put(Table.CHANGES, b"k", value)


def both(tables: ReadTransaction) -> tuple[bytes | None, bytes | None]:
    return tables.get(Table.INDEX, b"k"), tables.get(Table.CHANGES, b"k")


def stored_index_rows(store: StateStore) -> int:
    with store.read() as tables:
        return tables._stored.count(Table.INDEX)


def change(tables: WriteTransaction, model: Model, random: Random) -> None:
    table = random.choice(list(Table))
    keys, value, rows = sorted(random.sample(KEYS, random.randint(1, 6))), random.randbytes(4), model[table]
    if table is Table.CHANGES and random.random() < 0.6:
        following = [key for key in KEYS if key > max(rows, default=b"")][: random.randrange(4)]
        tables.put_many(table, [(key, value) for key in following], append=True)
        rows.update(dict.fromkeys(following, value))
        return
    match random.randrange(4):
        case 0:
            tables.put(table, keys[0], value)
            rows[keys[0]] = value
        case 1:
            tables.put_many(table, [(key, value) for key in keys])
            rows.update(dict.fromkeys(keys, value))
        case 2:
            assert tables.delete(table, keys[0]) == (rows.pop(keys[0], None) is not None)
        case 3:
            tables.delete_many(table, keys)
            for key in keys:
                rows.pop(key, None)


def compare(tables: ReadTransaction | WriteTransaction, model: Model, random: Random) -> None:
    for table, rows in model.items():
        assert [tables.get(table, key) for key in KEYS] == [rows.get(key) for key in KEYS]
        assert (list(tables.scan(table)), tables.count(table)) == (sorted(rows.items()), len(rows))
        start, end = random.choice([b"", *KEYS]), random.choice([None, *KEYS])
        within = [row for row in sorted(rows.items()) if start <= row[0] and (end is None or row[0] < end)]
        assert list(tables.scan(table, start, end)) == within
        if isinstance(tables, ReadTransaction):
            assert list(tables.scan_back(table, start, end)) == within[::-1]
            assert tables.count_between(table, start, end) == len(within)


@pytest.mark.gate
@pytest.mark.case(101)
@pytest.mark.parametrize("rows_max", [10, ROWS_MAX])
def test_old_and_new_readers_see_their_commit_through_aborts_and_flushes(
    state: StateStore, rows_max: int
) -> None:
    random, model = Random(rows_max), empty_model()
    readers: list[tuple[ReadTransaction, Model]] = []
    with ExitStack() as stack:
        for index in range(1, 150):
            changed = copy_model(model)
            with suppress(InterruptedError), state.write() as tables:
                tables._rows_max, tables.in_memory = rows_max, index % 20 > 9
                for _ in range(random.randint(1, 4)):
                    change(tables, changed, random)
                compare(tables, changed, random)
                assert not (tables.in_memory and tables._stored.dirtied_bytes())
                if random.random() < 0.2:
                    raise InterruptedError
                model = changed
            if index % 25 == 0:
                state.checkpoint(index)
            readers.append((stack.enter_context(state.read()), model))
            for reader, expected in (readers[-1], random.choice(readers)):
                compare(reader, expected, random)


@pytest.mark.gate
@pytest.mark.parametrize("rows_max", [20, ROWS_MAX])
def test_a_transaction_that_is_seldom_looked_at_keeps_all_writes_that_have_ended(
    state: StateStore, rows_max: int
) -> None:
    random, model, open_count = Random(rows_max), empty_model(), 0
    readers: list[tuple[ReadTransaction, Model]] = []
    with ExitStack() as stack:
        for index in range(1, 1_500):
            changed = copy_model(model)
            with suppress(InterruptedError), state.write() as tables:
                tables._rows_max, tables.in_memory = rows_max, index % 100 > 90
                for _ in range(random.randint(1, 2)):
                    change(tables, changed, random)
                table, key = random.choice(list(Table)), random.choice(KEYS)
                assert tables.get(table, key) == changed[table].get(key)
                if random.random() < 0.1:
                    assert list(tables.scan(table)) == sorted(changed[table].items())
                if random.random() < 0.2:
                    raise InterruptedError
                model = changed
            open_count += bool(state._opened._version.rows[1])
            if index % 150 == 0:
                state.checkpoint(index)
            if random.random() < 0.1:
                readers.append((stack.enter_context(state.read()), model))
                for reader, expected in (readers[-1], random.choice(readers)):
                    compare(reader, expected, random)
    assert open_count > 500


@pytest.mark.case(100)
def test_a_checkpoint_has_the_buffered_rows_and_none_that_came_later(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    write_both(store, b"1")
    assert stored_index_rows(store) == 0
    checkpoint = store.begin_checkpoint(1)
    write_both(store, b"2")
    checkpoint.sync()
    checkpoint.finish()
    store.close(clean=False)
    again = StateStore.open(tmp_path)
    assert rows_in(again) == empty_model() | {Table.INDEX: {b"k": b"1"}, Table.CHANGES: {b"k": b"1"}}
    again.close(clean=False)


def append(store: StateStore, number: int, value: bytes = b"v") -> None:
    """Write as a put does. All of these rows are buffered."""
    with store.write() as tables:
        tables.put_many(Table.CHANGES, [(b"%05d" % number, value)], append=True)
        tables.put(Table.INDEX, b"k", b"%d" % number)
        tables.put(Table.HOT, b"k", b"%d" % number)


def last_appended(tables: ReadTransaction) -> int:
    """Return the number of the last `append`, on which all tables must agree."""
    number = tables.count(Table.CHANGES)
    assert tables.get(Table.INDEX, b"k") == tables.get(Table.HOT, b"k") == b"%d" % number
    return number


@pytest.mark.case(135)
def test_a_checkpoint_stores_appended_changes_even_if_nothing_else_has_changed(tmp_path: Path) -> None:
    """A commit that writes any page flushes them anyway."""
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    with store.write() as tables:
        tables.put_many(Table.CHANGES, [(b"00001", b"v")], append=True)
    store.checkpoint(1)
    store.close(clean=False)
    again = StateStore.open(tmp_path)
    with again.read() as tables:
        assert tables.count(Table.CHANGES) == 1
    again.close(clean=False)


@pytest.mark.case(135)
def test_a_crash_keeps_the_changes_of_the_last_checkpoint_and_no_later_ones(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    for number in range(1, 10):
        append(store, number, bytes(BYTES_MAX // 3))  # so this buffer is flushed more often than the others
        if number == 5:
            store.checkpoint(number)
    store.close(clean=False)
    again = StateStore.open(tmp_path)
    with again.read() as tables:
        assert last_appended(tables) == 5
    again.close(clean=False)


def test_a_view_commits_without_the_disk(state: StateStore, monkeypatch: pytest.MonkeyPatch) -> None:
    append(state, 1)
    state.checkpoint(1)
    append(state, 2)
    with state.write() as tables:
        tables.put(Table.MILESTONES, b"new", b"v")
        tables.delete_many(Table.INDEX, [b"missing"])
    with monkeypatch.context() as patched:
        for name in ("get", "scan", "count"):
            patched.delattr(Rows, name)
        patched.setattr(state._opened, "_commit", None)
        view = state.read()
    with view:
        assert (last_appended(view), view.count(Table.INDEX), view.count(Table.MILESTONES)) == (2, 1, 1)


def test_the_open_transaction_stays_small_if_nobody_looks(state: StateStore) -> None:
    state.checkpoint(0)
    rows, facts = [], []
    for number in range(1, 300):
        with state.write() as tables:
            tables.put(Table.INDEX, b"%d" % number, b"v")
            for other in range(100 if number < 60 else 0):
                tables.get(Table.MILESTONES, b"%d/%d" % (number, other))
        version = state._opened._version
        rows.append(sum(len(each) for each, _ in version.rows[1].values()))
        facts.append(sum(map(len, version.is_stored.values())))
    assert 200 < max(rows) <= 256
    assert ROWS_MAX // 2 < max(facts) <= ROWS_MAX


def test_small_commits_write_no_page_until_their_buffer_is_full(state: StateStore) -> None:
    state.checkpoint(0)
    stored, written = [], state._opened._written_bytes
    for number in range(1, 12):
        append(state, number, bytes(BYTES_MAX // 10))
        with state.read() as tables:
            stored.append((tables._stored.count(Table.CHANGES), state._opened._written_bytes > written))
            assert last_appended(tables) == number
    assert stored == [(0, False)] * 9 + [(10, True)] * 2


def test_a_row_that_grows_in_its_buffer_counts_with_its_new_size(state: StateStore) -> None:
    for size_bytes in (1, BYTES_MAX // 2 + 1):
        with state.write() as tables:
            for key in (b"a", b"b"):
                tables.put(Table.HOT, key, bytes(size_bytes))
    with state.read() as tables:
        assert tables._stored.count(Table.HOT) == 2


@pytest.mark.parametrize("keys", [[b"00001"], [b"00000"], [b"00003", b"00002"], [b"00002", b"00002"]])
@pytest.mark.parametrize("is_flushed", [True, False])
def test_rows_that_are_appended_out_of_order_are_refused_at_once(
    state: StateStore, keys: list[bytes], *, is_flushed: bool
) -> None:
    append(state, 1)
    if is_flushed:
        state.checkpoint(1)
    with pytest.raises(InvariantError, match="do not follow"), state.write() as tables:
        tables.put_many(Table.CHANGES, [(key, b"") for key in keys], append=True)


def test_a_reader_never_misses_a_commit_that_has_ended_although_it_wrote_no_page(state: StateStore) -> None:
    ended, behind, done = [1], [], threading.Event()
    append(state, 1)

    def read() -> None:
        while not done.is_set():
            at_least = ended[0]
            with state.read() as tables:
                behind.append(last_appended(tables) < at_least)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        try:
            while (ended[0] < 500 or len(behind) < 500) and not reading.done():
                append(state, ended[0] + 1, bytes(BYTES_MAX // 50))
                ended[0] += 1
        finally:
            done.set()
            sys.setswitchinterval(interval_s)
        reading.result()
    assert not any(behind)


def test_buffered_rows_alone_call_for_a_checkpoint(state: StateStore) -> None:
    with state.write() as tables:
        tables.put(Table.INDEX, b"k", b"1")
    assert state.dirtied_bytes > 0
    state.checkpoint(1)
    assert (state.dirtied_bytes, stored_index_rows(state)) == (0, 1)


@pytest.mark.case(102)
def test_a_reader_that_begins_in_the_middle_of_a_commit_sees_one_state(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_both(state, b"1")
    opened, seen = state._opened, []
    commit = opened._commit

    def look() -> None:
        with state.read() as tables:
            seen.append(both(tables))

    def watched(transaction: Any, dirtied_bytes: Any) -> None:
        look()
        commit(transaction, dirtied_bytes)
        look()

    monkeypatch.setattr(opened, "_commit", watched)
    write_both(state, b"2")
    assert seen == [(b"1", b"1"), (b"2", b"2")]


@pytest.mark.parametrize("commits_first", [True, False])
def test_a_reader_that_is_overtaken_while_it_begins_sees_one_state(
    state: StateStore, monkeypatch: pytest.MonkeyPatch, *, commits_first: bool
) -> None:
    write_both(state, b"1")
    environment = state._opened.environment

    class Overtaken:
        def begin(self) -> Any:
            monkeypatch.undo()
            early = None if commits_first else environment.begin()
            write_both(state, b"2")
            state.checkpoint(1)
            write_both(state, b"3")
            return early or environment.begin()

    monkeypatch.setattr(state._opened, "environment", Overtaken())
    with state.read() as tables:
        assert both(tables) == ((b"3", b"3") if commits_first else (b"1", b"1"))


@pytest.mark.gate
def test_readers_on_other_threads_see_one_state(state: StateStore) -> None:
    seen: set[tuple[bytes | None, bytes | None]] = set()
    done = threading.Event()

    def read() -> None:
        while not done.is_set():
            with state.read() as tables:
                seen.add(both(tables))

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    thread = threading.Thread(target=read)
    thread.start()
    try:
        number = 0
        while len(seen) < 100 and thread.is_alive():
            number += 1
            write_both(state, b"%d" % number)
            if number % 7 == 0:
                with state.write() as tables:
                    tables.flush()
            if number % 200 == 0:
                state.checkpoint(number)
    finally:
        done.set()
        thread.join()
        sys.setswitchinterval(interval_s)
    assert len(seen) >= 100
    assert [pair for pair in seen if pair[0] != pair[1]] == []


def test_a_commit_or_a_flush_that_meets_a_full_disk_changes_nothing(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise StorageError("the disk is full", detail={"errno": errno.ENOSPC})

    write_both(state, b"1")
    before = rows_in(state), state.dirtied_bytes
    with monkeypatch.context() as patched:
        patched.setattr(state._opened, "_commit", full)
        for attempt in (lambda: write_both(state, b"2"), lambda: state.checkpoint(1)):
            with pytest.raises(StorageError, match="full"):
                attempt()
            assert (rows_in(state), state.dirtied_bytes) == before
    state.checkpoint(1)
    assert (rows_in(state), stored_index_rows(state)) == (before[0], 1)


@pytest.mark.case(103)
def test_a_full_map_still_allows_the_checkpoint_that_frees_its_pages(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, map_bytes=1 << 20)
    with store.write() as tables:
        tables.put_many(Table.INDEX, [(b"%05d" % number, bytes(50)) for number in range(2_000)])
    refused = 0
    for index in range(1, 200):
        try:
            write_both(store, b"%d" % index)
        except StorageError:
            refused += 1
            with suppress(StorageError):
                store.checkpoint(index)
            assert store.durable_applied_index == index
    assert 0 < refused < 50
    store.close(clean=False)


def test_nothing_is_buffered_while_the_disk_is_almost_full(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_generation, "file_system", lambda _path: FileSystem(1 << 40, 1 << 20))
    state.checkpoint(1)
    write_both(state, b"1")
    assert stored_index_rows(state) == 1
    with state.write() as tables:
        tables.put(Table.INDEX, b"small", b"v")
    assert stored_index_rows(state) == 2


def test_a_buffer_is_flushed_at_its_limit_of_rows_or_pages(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(numbers: range) -> int:
        with state.write() as tables:
            tables.put_many(Table.INDEX, [(b"%05d" % number, bytes(50)) for number in numbers])
        return stored_index_rows(state)

    assert (put(range(ROWS_MAX)), put(range(ROWS_MAX, ROWS_MAX + 1))) == (0, ROWS_MAX + 1)
    monkeypatch.setattr(open_generation, "FLUSH_BYTES_MAX", 20 * state._opened.page_bytes)
    assert (put(range(5_000, 5_005)), put(range(5_005, 5_030))) == (ROWS_MAX + 1, ROWS_MAX + 31)


def test_a_page_of_the_index_is_written_once_for_a_checkpoint(state: StateStore) -> None:
    random, keys = Random(1), [b"%05d" % number for number in range(3_000)]
    with state.write() as tables:
        tables.put_many(Table.INDEX, [(key, bytes(50)) for key in keys])
    state.checkpoint(1)
    before = state.size_bytes()
    for _ in range(100):
        with state.write() as tables:
            tables.put_many(
                Table.INDEX, [(key, random.randbytes(50)) for key in sorted(random.sample(keys, 30))]
            )
    state.checkpoint(2)
    assert state.size_bytes() <= 2 * before
