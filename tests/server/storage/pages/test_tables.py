"""Counting the rows between two keys from the headers of their pages."""

from __future__ import annotations

from bisect import bisect_left
from pathlib import Path
from random import Random

import pytest

from raftstate.errors import DataLossError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.pages.tables import PageTree, mapped, table_tree
from raftstate.server.storage.state.state import StateStore


@pytest.mark.parametrize(("rows", "depth"), [(0, 0), (1, 1), (20, 1), (700, 2), (12_000, 3)])
def test_a_count_between_two_keys_equals_that_of_a_scan(tmp_path: Path, rows: int, depth: int) -> None:
    random = Random(rows)
    store = StateStore.create(tmp_path, 64 << 20)
    keys = sorted({random.randbytes(random.randrange(1, 60)) for _ in range(rows)})
    with store.write() as tables:
        for key in random.sample(keys, len(keys)):
            tables.put(Table.INDEX, key, b"v" * random.randrange(80))
    store.checkpoint(1)
    with store.read() as tables:
        tree = tables._stored._transaction.stat(store._opened.handles[Table.INDEX])
        assert tree["depth"] == depth
        bounds = [b"", b"\xff" * 500, *map(random.randbytes, range(1, 5))]
        bounds += random.sample(keys, min(10, len(keys)))
        for start in bounds:
            for end in (*bounds, None):
                found = (len(keys) if end is None else bisect_left(keys, end)) - bisect_left(keys, start)
                assert tables.count_between(Table.INDEX, start, end) == max(0, found)
    store.close(clean=False)


def test_a_count_does_not_include_later_writes(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, 64 << 20)

    def write(numbers: range) -> None:
        with store.write() as tables:
            for number in numbers:
                tables.put(Table.INDEX, b"k%d" % number, b"v")

    write(range(500))
    with store.read() as tables:
        for start in range(500, 5_000, 500):
            write(range(start, start + 500))
        assert tables.count_between(Table.INDEX, b"k", b"l") == 500
        assert tables.count_between(Table.INDEX, b"k1", b"k2") == 111
    with store.read() as tables:
        assert tables.count_between(Table.INDEX, b"k", b"l") == 5_000
    store.close(clean=False)


def test_a_damaged_leaf_page_raises_an_error_instead_of_giving_a_wrong_count(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, 64 << 20)
    with store.write() as tables:
        tables.put_many(Table.INDEX, [(b"k%05d" % number, b"v" * 40) for number in range(5_000)])
    with store.read() as tables:
        record = tables._stored._record(Table.INDEX)
    path = store.path / "data.mdb"
    with mapped(path) as content:
        tree = table_tree(content, 4096, Table.INDEX, record)
        leaves = _leaves(tree)
        damaged = bytearray(content)
    damaged[leaves[3] * 4096] ^= 1
    (tmp_path / "copy").write_bytes(damaged)
    with mapped(tmp_path / "copy") as content:
        tree = table_tree(content, 4096, Table.INDEX, record)
        with pytest.raises(DataLossError, match=f"page {leaves[3]} is not what its tree says"):
            tree.count_between(b"k", b"k02000")
    store.close(clean=False)


def _leaves(tree: PageTree) -> list[int]:
    root = tree._tree.root
    return [tree._child(root, node) for node in tree._nodes(root, 1)]
