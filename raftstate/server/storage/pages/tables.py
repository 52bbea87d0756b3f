"""Reads the rows of an LMDB file without LMDB, starting from one of its meta pages.

This is for readers that must neither change a file nor be killed by it. LMDB opens its newest meta page,
which after a crash is not the checkpoint, and it trusts the pages. Here the file is mapped for reading, any
meta page can be used, and every inconsistency raises a `DataLossError`. This is about ten times slower than
LMDB. Only counting the rows between two keys is faster, because the page headers contain the numbers, while
LMDB would have to visit every row. So the running node counts here, too.

This module only looks up, scans and counts. `check` decides whether the pages are intact as a whole.
"""

from __future__ import annotations

import mmap
import os
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path

from typing_extensions import override

from raftstate.errors import DataLossError
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.files import disk_failure, open_descriptor
from raftstate.server.storage.pages.layout import (
    BRANCH,
    HEADER,
    LEAF,
    NO_PAGE,
    NODE,
    NODE_BIG_DATA,
    NUMBER,
    PREFETCH_BYTES,
    TREE,
)
from raftstate.server.storage.pages.meta_page import MetaPage, TreeRecord
from raftstate.server.storage.state.transactions import table_name

VALUES_AHEAD_BYTES = 8 << 20


class PageTree:
    """The rows of one tree, in key order."""

    def __init__(self, content: mmap.mmap, page_bytes: int, tree: TreeRecord) -> None:
        self._content = content
        self._page_bytes = page_bytes
        self._tree = tree
        self.load_leaves: Callable[[Iterable[int]], None] = lambda _: None
        """Called with the numbers of the leaves that a count is about to read."""

    @property
    def count(self) -> int:
        """The number of rows according to the tree's record."""
        return self._tree.entries

    def get(self, key: bytes) -> bytes | None:
        """Return the value under `key`, or None. Raises `DataLossError`."""
        for found, value in self.scan(key):
            return value if found == key else None
        return None

    def scan(self, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) from `start` on. Raises `DataLossError`."""
        if self._tree.root == NO_PAGE:
            return
        try:
            yield from self._scan_page(self._tree.root, 1, start)
        except (struct.error, IndexError) as error:
            raise DataLossError(f"the pages do not hold together: {error}") from error

    def batches(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield all rows, a page at a time. This is faster than `scan`, and tells the system which pages come
        next, so it needs no readahead. Raises `DataLossError`."""
        if self._tree.root == NO_PAGE:
            return
        try:
            for leaf in self._leaves(self._tree.root, 1):
                yield from self._leaf_batches(leaf)
        except (struct.error, IndexError) as error:
            raise DataLossError(f"the pages do not hold together: {error}") from error

    def count_between(self, start: bytes, end: bytes | None) -> int:
        """Return how many rows have start <= key < end (None: no end). Raises `DataLossError`.

        It reads the header of each page within the interval, or of each page outside of it, whichever are
        fewer. The tree's record has the total.
        """
        root = self._tree.root
        if root == NO_PAGE or (end is not None and end <= start):
            return 0
        try:
            nodes = self._nodes(root, 1)
            first, last = self._bounds(root, 1, nodes, start, end)
            if 2 * (last - first) < len(nodes):
                return self._count_in_page(root, 1, start, end)
            after = 0 if end is None else self._count_in_page(root, 1, end, None)
            return self._tree.entries - self._count_in_page(root, 1, b"", start) - after
        except (struct.error, IndexError) as error:
            raise DataLossError(f"the pages do not hold together: {error}") from error

    def check_headers(self) -> None:
        """Check the header of each page, and the number of rows. Raises `DataLossError`."""
        try:
            found = 0 if self._tree.root == NO_PAGE else self._count_in_page(self._tree.root, 1, b"", None)
        except (struct.error, IndexError, OverflowError) as error:
            raise DataLossError(f"the pages do not hold together: {error}") from error
        if found != self.count:
            raise DataLossError(f"a table has {found} rows, and its record says {self.count}")

    def _count_in_page(self, page: int, depth: int, start: bytes, end: bytes | None) -> int:
        nodes = self._nodes(page, depth)
        first, last = self._bounds(page, depth, nodes, start, end)
        if depth == self._tree.depth:
            return last - first
        if first == last:
            return self._count_in_page(self._child(page, nodes[first]), depth + 1, start, end)
        return (
            self._count_in_page(self._child(page, nodes[first]), depth + 1, start, None)
            + self._count_below(page, depth, nodes[first + 1 : last])
            + self._count_in_page(self._child(page, nodes[last]), depth + 1, b"", end)
        )

    def _count_below(self, page: int, depth: int, nodes: tuple[int, ...]) -> int:
        """Return the number of rows below some nodes of a branch."""
        if depth + 1 < self._tree.depth:
            children = [self._child(page, node) for node in nodes]
            return sum(
                self._count_below(child, depth + 1, self._nodes(child, depth + 1)) for child in children
            )
        self.load_leaves(self._child(page, node) for node in nodes)
        # A million rows have about 20,000 leaves, so each call saved in this loop saves some milliseconds.
        content = self._content
        page_bytes = self._page_bytes
        offset = page * self._page_bytes
        read_node = NODE.unpack_from
        read_header = HEADER.unpack_from
        header_bytes = HEADER.size
        count = 0
        for node in nodes:
            low, high, top, _ = read_node(content, offset + node)
            leaf = low | high << 16 | top << 32
            number, _, flags, lower, upper = read_header(content, leaf * page_bytes)
            if number != leaf or flags != LEAF or not header_bytes <= lower <= upper <= page_bytes:
                raise self._damage_error(leaf)
            count += (lower - header_bytes) // 2
        return count

    def _scan_page(self, page: int, depth: int, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        nodes = self._nodes(page, depth)
        first, _ = self._bounds(page, depth, nodes, start, None)
        for position in range(first, len(nodes)):
            if depth == self._tree.depth:
                yield self._row(page * self._page_bytes + nodes[position])
            else:
                child = self._child(page, nodes[position])
                yield from self._scan_page(child, depth + 1, start if position == first else b"")

    def _leaves(self, page: int, depth: int) -> Iterator[int]:
        if depth == self._tree.depth:
            yield page
            return
        children = [self._child(page, node) for node in self._nodes(page, depth)]
        for _, run in groupby(enumerate(children), lambda numbered: numbered[1] - numbered[0]):
            adjacent = [child for _, child in run]
            self._prefetch(adjacent[0] * self._page_bytes, len(adjacent) * self._page_bytes)
        for child in children:
            yield from self._leaves(child, depth + 1)

    def _leaf_batches(self, page: int) -> Iterator[list[tuple[bytes, bytes]]]:
        nodes = self._nodes(page, self._tree.depth)
        read_node = NODE.unpack_from
        node_bytes = NODE.size
        offset = page * self._page_bytes
        leaf = self._content[offset : offset + self._page_bytes]
        rows = []
        prefetched = 0
        for position, node in enumerate(nodes):
            low, _, flags, key_bytes = read_node(leaf, node)
            if flags == NODE_BIG_DATA:
                if position >= prefetched:
                    prefetched = position + self._prefetch_values(leaf, nodes[position:])
                rows.append(self._row(offset + node))
                yield rows  # at once, because a leaf may have a hundred large values
                rows = []
            else:
                key_at = node + node_bytes
                data_at = key_at + key_bytes
                rows.append((leaf[key_at:data_at], leaf[data_at : data_at + low]))
        yield rows

    def _prefetch_values(self, leaf: bytes, nodes: tuple[int, ...]) -> int:
        """Prefetch the large values of the first nodes, so that the disk reads several at once. Return the
        number of these nodes."""
        total_bytes = 0
        for count, node in enumerate(nodes, 1):
            low, high, flags, key_bytes = NODE.unpack_from(leaf, node)
            if flags == NODE_BIG_DATA:
                (page,) = NUMBER.unpack_from(leaf, node + NODE.size + key_bytes)
                size_bytes = HEADER.size + (low | high << 16)
                self._prefetch(page * self._page_bytes, size_bytes)
                total_bytes += size_bytes
                if total_bytes >= VALUES_AHEAD_BYTES:
                    return count
        return len(nodes)

    def _prefetch(self, start: int, size_bytes: int) -> None:
        end = min(start + size_bytes, len(self._content))
        for at in range(start - start % mmap.PAGESIZE, end, PREFETCH_BYTES):
            with suppress(OSError):  # it is only a hint
                self._content.madvise(mmap.MADV_WILLNEED, at, min(PREFETCH_BYTES, end - at))

    # -- pages

    def _nodes(self, page: int, depth: int) -> tuple[int, ...]:
        """Return the offsets of a page's nodes, in key order."""
        offset = page * self._page_bytes
        if offset + self._page_bytes > len(self._content):
            raise DataLossError(f"page {page} lies behind the end of the file")
        number, _, flags, lower, upper = HEADER.unpack_from(self._content, offset)
        kind = LEAF if depth == self._tree.depth else BRANCH
        if number != page or flags != kind or not HEADER.size <= lower <= upper <= self._page_bytes:
            raise self._damage_error(page)
        nodes = struct.unpack_from(f"={(lower - HEADER.size) // 2}H", self._content, offset + HEADER.size)
        if kind == BRANCH and min(nodes, default=0) != upper:
            raise self._damage_error(page)
        return nodes

    def _damage_error(self, page: int) -> DataLossError:
        number, _, flags, lower, upper = HEADER.unpack_from(self._content, page * self._page_bytes)
        return DataLossError(
            f"page {page} is not what its tree says: its head has page number {number}, flags {flags:#x} and "
            f"bounds {lower} and {upper}"
        )

    def _bounds(
        self, page: int, depth: int, nodes: tuple[int, ...], start: bytes, end: bytes | None
    ) -> tuple[int, int]:
        """Return the part of a page's nodes that covers start <= key < end. On a leaf: the first row in the
        interval and the first one after it. On a branch: the first and the last child that may have rows in
        it.
        """
        offset = page * self._page_bytes

        def key(node: int) -> bytes:
            return self._key(offset + node)

        if depth == self._tree.depth:
            first = bisect_left(nodes, start, key=key) if start else 0
            return first, len(nodes) if end is None else bisect_left(nodes, end, key=key)
        # The first child has no key. It covers everything before the second.
        first = bisect_right(nodes, start, lo=1, key=key) - 1
        return first, (len(nodes) if end is None else bisect_left(nodes, end, lo=1, key=key)) - 1

    def _child(self, page: int, node: int) -> int:
        low, high, top, _ = NODE.unpack_from(self._content, page * self._page_bytes + node)
        child: int = low | high << 16 | top << 32
        return child

    def _key(self, at: int) -> bytes:
        _, _, _, key_bytes = NODE.unpack_from(self._content, at)
        return self._content[at + NODE.size : at + NODE.size + key_bytes]

    def _row(self, at: int) -> tuple[bytes, bytes]:
        low, high, flags, key_bytes = NODE.unpack_from(self._content, at)
        size = low | high << 16
        data_at = at + NODE.size + key_bytes
        key = self._content[at + NODE.size : data_at]
        if flags == NODE_BIG_DATA:
            (page,) = NUMBER.unpack_from(self._content, data_at)
            data_at = page * self._page_bytes + HEADER.size
        value = self._content[data_at : data_at + size]
        if len(value) != size:
            raise DataLossError(f"the value at byte {data_at} is cut off")  # its key must not get into logs
        return key, value


def table_tree(content: mmap.mmap, page_bytes: int, table: Table, record: bytes | None) -> PageTree:
    """Return the tree of a table from its record in the table of tables. Raises `DataLossError` if the record
    is invalid.
    """
    if record is None or len(record) != TREE.size:
        raise DataLossError(f"the record of table {table.name} is missing")
    tree = TreeRecord(*TREE.unpack(record))
    if tree.flags:  # LMDB would take the keys for another kind
        raise DataLossError(f"the record of table {table.name} has flags {tree.flags:#x}")
    return PageTree(content, page_bytes, tree)


class PageTables(ReadTables):
    """`rows.tables.ReadTables` for the named trees of a meta page."""

    def __init__(self, content: mmap.mmap, meta: MetaPage) -> None:
        records = dict(PageTree(content, meta.page_bytes, meta.main).scan())
        self._trees: dict[Table, PageTree] = {}
        for table in Table:
            self._trees[table] = table_tree(content, meta.page_bytes, table, records.get(table_name(table)))

    @override
    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._trees[table].get(key)

    @override
    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in self._trees[table].scan(start):
            if end is not None and row[0] >= end:
                return
            yield row

    @override
    def count(self, table: Table) -> int:
        return self._trees[table].count

    def check_headers(self) -> None:
        """Check each table's page headers and number of rows. Raises `DataLossError`."""
        for tree in self._trees.values():
            tree.check_headers()


@contextmanager
def mapped(data_file: Path) -> Iterator[mmap.mmap]:
    """Map a file for reading.

    Raises:
        DataLossError: it is missing or empty.
        StorageError: it can't be read.
    """
    try:
        with open_descriptor(data_file, os.O_RDONLY) as descriptor:
            content = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
    except FileNotFoundError as error:
        raise DataLossError(f"{data_file} is missing") from error
    except ValueError as error:
        raise DataLossError(f"{data_file} is empty") from error
    except OSError as error:
        raise disk_failure("reading an LMDB file", data_file, error) from error
    with content:
        yield content
