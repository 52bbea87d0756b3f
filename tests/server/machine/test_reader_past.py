"""Gets and ranges at a given revision, and sorted ranges."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstate.errors import OutOfRangeError, ResourceExhaustedError
from raftstate.server.machine import counts
from raftstate.server.machine import reader as reader_module
from raftstate.server.machine.limits import PAIR_OVERHEAD_BYTES_MAX
from raftstate.server.machine.reader import RangePage, Reader, Sort, SortTarget
from raftstate.server.machine.rows.layout import change_key
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import KeyValue
from tests.server.machine.chronicle import AWKWARD_KEYS, Chronicle
from tests.server.machine.rig import Rig, Scanned, batch, delete, put


def history() -> Chronicle:
    chronicle = Chronicle()
    chronicle.put(b"a", b"3")  # 2
    chronicle.put(b"b", b"1", 2)  # 3, 4: "1", "1."
    chronicle.put(b"c", b"2")  # 5
    chronicle.delete(b"a")  # 6
    chronicle.put(b"d", b"2")  # 7
    chronicle.put(b"c", b"0")  # 8
    return chronicle


def keys_of(page: RangePage) -> list[bytes]:
    return [pair.key for pair in page.kvs]


def test_a_get_at_a_revision_returns_the_pair_of_that_revision() -> None:
    chronicle = history()
    reader = chronicle.rig.reader
    for revision in range(1, 9):
        for key in (b"a", b"b", b"c", b"d", b"e"):
            assert reader.get(key, revision=revision) == chronicle.as_of(revision).get(key)
    assert reader.get(b"c", revision=0) == reader.get(b"c", revision=8) == reader.get(b"c")


def test_a_range_at_a_revision_counts_and_limits_the_keys_of_that_revision() -> None:
    reader = history().rig.reader
    a, b = KeyValue(b"a", b"3", 2, 2, 1), KeyValue(b"b", b"1.", 3, 4, 2)
    assert reader.range(b"a", None, revision=5, limit=2) == RangePage([a, b], True, 3)
    assert reader.range(b"a", b"c", revision=5, limit=2) == RangePage([a, b], False, 2)
    assert reader.range(b"a", None, revision=5, count_only=True, limit=1) == RangePage([], False, 3)
    assert reader.range(b"a", b"b", revision=5, keys_only=True).kvs == [KeyValue(b"a", b"", 2, 2, 1)]
    assert reader.range(b"a", None, revision=1) == RangePage([], False, 0)
    size = len(b"a3") + PAIR_OVERHEAD_BYTES_MAX
    assert reader.range(b"a", None, revision=5, bytes_max=2 * size) == RangePage([a], True, 3)


@pytest.mark.parametrize(("revision", "what"), [(4, "is compacted"), (9, "lies in the future")])
def test_an_invalid_revision_is_refused_with_the_valid_ones(revision: int, what: str) -> None:
    chronicle = history()
    chronicle.compact(5)
    reader = chronicle.rig.reader
    assert reader.compacted_revision == 5
    assert keys_of(reader.range(b"a", None, revision=5)) == [b"a", b"b", b"c"]
    for read in (
        lambda: reader.get(b"a", revision=revision),
        lambda: reader.range(b"a", None, revision=revision, count_only=True),
    ):
        with pytest.raises(OutOfRangeError, match=f"revision {revision} {what}; valid are 5 to 8") as caught:
            read()
        assert caught.value.field == "revision"
        assert caught.value.detail == {"compacted_revision": 5, "revision": 8}


# -- orders


@pytest.mark.parametrize(
    ("target", "ascending", "descending"),
    [
        (SortTarget.KEY, [b"b", b"c", b"d"], [b"d", b"c", b"b"]),
        (SortTarget.VERSION, [b"d", b"b", b"c"], [b"b", b"c", b"d"]),  # b and c have 2
        (SortTarget.CREATE_REVISION, [b"b", b"c", b"d"], [b"d", b"c", b"b"]),
        (SortTarget.MOD_REVISION, [b"b", b"d", b"c"], [b"c", b"d", b"b"]),
        (SortTarget.VALUE, [b"c", b"b", b"d"], [b"d", b"b", b"c"]),
    ],
)
def test_a_range_is_sorted_before_it_is_limited(
    target: SortTarget, ascending: list[bytes], descending: list[bytes]
) -> None:
    reader = history().rig.reader
    for is_descending, expected in ((False, ascending), (True, descending)):
        sort = Sort(target, is_descending)
        assert keys_of(reader.range(b"a", None, sort=sort)) == expected
        page = reader.range(b"a", None, sort=sort, limit=2)
        assert (keys_of(page), page.more, page.count) == (expected[:2], True, 3)
        page = reader.range(b"a", None, sort=sort, bytes_max=1)
        assert (keys_of(page), page.more, page.count) == (expected[:1], True, 3)
        assert reader.range(b"a", None, sort=sort, count_only=True) == RangePage([], False, 3)


def test_a_sort_by_value_also_works_without_values_in_the_reply() -> None:
    reader = history().rig.reader
    page = reader.range(b"a", None, sort=Sort(SortTarget.VALUE, descending=True), keys_only=True, revision=5)
    assert [(pair.key, pair.value) for pair in page.kvs] == [(b"a", b""), (b"c", b""), (b"b", b"")]


def test_a_sort_of_too_many_keys_is_refused_except_by_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reader = history().rig.reader
    monkeypatch.setattr(reader_module, "SORT_KEYS_MAX", 3)
    by_version, by_key = Sort(SortTarget.VERSION, False), Sort(SortTarget.KEY, False)
    assert len(reader.range(b"a", None, sort=by_version).kvs) == 3
    monkeypatch.setattr(reader_module, "SORT_KEYS_MAX", 2)
    with pytest.raises(ResourceExhaustedError, match="may hold 2 keys, this one holds more") as caught:
        reader.range(b"a", None, sort=by_version, limit=1)
    assert caught.value.field == "sort_target"
    assert len(reader.range(b"a", None, sort=by_key).kvs) == 3
    assert keys_of(reader.range(b"a", None, sort=Sort(SortTarget.KEY, True))) == [b"d", b"c", b"b"]
    assert reader.range(b"a", None, sort=by_version, count_only=True).count == 3


def test_a_sort_by_values_that_are_too_large_in_total_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    reader = history().rig.reader
    monkeypatch.setattr(reader_module, "SORT_VALUES_BYTES_MAX", 4)  # "1.", "0", "2"
    assert len(reader.range(b"a", None, sort=Sort(SortTarget.VALUE, False)).kvs) == 3
    monkeypatch.setattr(reader_module, "SORT_VALUES_BYTES_MAX", 3)
    with pytest.raises(ResourceExhaustedError, match="may have 3 bytes, these have more"):
        reader.range(b"a", None, sort=Sort(SortTarget.VALUE, False), limit=1)
    assert len(reader.range(b"a", None, sort=Sort(SortTarget.VERSION, False)).kvs) == 3


def test_the_error_of_a_sort_keeps_none_of_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader_module, "SORT_VALUES_BYTES_MAX", 3)
    with pytest.raises(ResourceExhaustedError) as caught:
        history().rig.reader.range(b"a", None, sort=Sort(SortTarget.VALUE, False))
    assert caught.traceback[-1].locals["sortable"] == []


def test_only_the_values_of_a_sorted_reply_are_read() -> None:
    chronicle = history()
    chronicle.rig.tables.delete(Table.CHANGES, change_key(4, 0))  # the value of b
    page = chronicle.rig.reader.range(b"a", None, sort=Sort(SortTarget.MOD_REVISION, True), limit=2)
    assert keys_of(page) == [b"c", b"d"]


# -- random ranges

keys = st.sampled_from(AWKWARD_KEYS)
steps = st.one_of(
    st.tuples(st.just("put"), keys, st.binary(max_size=2), st.sampled_from([1, 1, 2, 17])),
    st.tuples(st.just("delete"), keys, st.just(b"") | keys),
)
FIELDS = {
    SortTarget.KEY: "key",
    SortTarget.VERSION: "version",
    SortTarget.CREATE_REVISION: "create_revision",
    SortTarget.MOD_REVISION: "mod_revision",
    SortTarget.VALUE: "value",
}


@pytest.mark.gate
@settings(max_examples=100, deadline=None)
@given(
    st.lists(steps, max_size=15),
    st.lists(keys, min_size=2, max_size=2),
    st.integers(0, 4),
    st.builds(Sort, st.sampled_from(SortTarget), st.booleans()) | st.none(),
    st.booleans(),
    st.floats(0, 1),
    st.floats(0, 1),
    st.sampled_from([0, 1, 16]),
)
def test_random_ranges_match_a_plain_list(
    program: list[tuple],  # type: ignore[type-arg]
    bounds: list[bytes],
    limit: int,
    sort: Sort | None,
    keys_only: bool,
    of_compacted: float,
    of_past: float,
    keys_per_change: int,
) -> None:
    chronicle = Chronicle()
    for kind, *values in program:
        getattr(chronicle, kind)(*values)
    compacted = 1 + round(of_compacted * (chronicle.revision - 1))
    chronicle.compact(compacted)
    chronicle.sweep(7)
    revision = compacted + round(of_past * (chronicle.revision - compacted))
    start, end = sorted(bounds)
    inside = [pair for key, pair in chronicle.as_of(revision).items() if start <= key < end]
    wanted = inside
    if sort is not None:
        wanted = sorted(inside, key=lambda pair: getattr(pair, FIELDS[sort.target]), reverse=sort.descending)
    wanted = wanted[: limit or None]
    if keys_only:
        wanted = [
            KeyValue(pair.key, b"", pair.create_revision, pair.mod_revision, pair.version) for pair in wanted
        ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(counts, "_KEYS_PER_CHANGE", keys_per_change)
        assert chronicle.rig.reader.range(
            start, end, revision=revision, limit=limit, sort=sort, keys_only=keys_only
        ) == RangePage(wanted, len(wanted) < len(inside), len(inside))


@pytest.mark.parametrize(
    ("limit", "keys", "more"), [(0, 5, False), (2, 2, True), (5, 5, False), (9, 5, False)]
)
def test_a_page_without_a_count_has_its_keys_and_whether_there_are_more(
    limit: int, keys: int, more: bool
) -> None:
    rig = Rig()
    rig.run(batch(*(put(number, b"k%d" % number) for number in range(5))))
    page = Reader(rig.tables).range(b"k", b"l", limit=limit, skip_count=True)
    assert (len(page.kvs), page.more, page.count) == (keys, more, 0)


@pytest.mark.parametrize("is_past", [False, True])
def test_a_page_with_a_count_reads_the_same_number_of_rows_for_any_number_of_keys(is_past: bool) -> None:
    rows = []
    for keys in (500, 2_500):
        rig = Rig()
        for start in range(0, keys, 500):
            rig.run(batch(*(put(number, b"k%04d" % number) for number in range(start, start + 500))))
        past = rig.machine.revision
        rig.run(
            batch(put(1, b"k0000"), put(2, b"k9"), delete(3, b"k0001"), put(4, b"z"), delete(5, b"k0002"))
        )
        tables = Scanned(rig.tables)
        page = Reader(tables).range(b"k", b"l", limit=1, revision=past if is_past else 0)
        assert (len(page.kvs), page.more, page.count) == (1, True, keys if is_past else keys - 1)
        rows.append(tables.rows)
    assert rows[0] == rows[1] < 20


def test_a_page_does_not_read_the_rows_after_it() -> None:
    rig = Rig()
    rig.run(batch(*(put(number, b"k%d" % number) for number in range(5))))
    with rig.tables.write() as tables:
        tables.put(Table.INDEX, b"k4", b"damaged")
    assert Reader(rig.tables).range(b"k", b"l", limit=2, skip_count=True).more
    assert Reader(rig.tables).range(b"k", b"l", limit=2).count == 5


def scan_pages(reader: Reader, revision: int, limit: int, *, keys_only: bool = False) -> list[KeyValue]:
    found: list[KeyValue] = []
    while True:
        start = found[-1].key + b"\0" if found else b""
        page = reader.range(start, None, limit=limit, revision=revision, keys_only=keys_only, skip_count=True)
        found += page.kvs
        if not page.more:
            return found


@pytest.mark.parametrize("keys_only", [False, True])
@pytest.mark.parametrize("deleted", [b"b%04d", b"b" * 400 + b"%04d"], ids=["short", "long"])
def test_a_page_of_the_past_does_not_read_the_deletions_after_it(deleted: bytes, keys_only: bool) -> None:
    rig = Rig()
    rig.run(batch(*(put(number, b"a%04d" % number) for number in range(200))))
    rig.run(batch(*(put(number, deleted % number) for number in range(500))))
    rig.run(batch(delete(1, b"b", b"c")))
    past = rig.machine.revision
    rig.run(batch(put(1, b"a0000")))
    tables = Scanned(rig.tables)
    assert len(scan_pages(Reader(tables), past, 10, keys_only=keys_only)) == 200
    assert tables.rows < 2 * (200 + 500)


@pytest.mark.parametrize("seed", range(4))
def test_pages_of_the_past_have_the_right_pairs_among_many_milestones(seed: int) -> None:
    draw, chronicle = random.Random(seed), Chronicle()
    names = [*AWKWARD_KEYS, *(b"%02d" % number * draw.choice((1, 16, 17)) for number in range(40))]
    for _ in range(150):
        key = draw.choice(names)
        chronicle.put(key, b"v", draw.choice((1, 1, 1, 1, 17)))
        if draw.random() < 0.7:
            chronicle.delete(key)
    for revision in draw.sample(range(2, chronicle.revision), 15):
        pairs = scan_pages(chronicle.rig.reader, revision, draw.choice((1, 3, 100)))
        assert pairs == list(chronicle.as_of(revision).values())
