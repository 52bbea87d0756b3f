"""Walks all pages of an LMDB file from one of its meta pages, before LMDB uses the file, or while a read
transaction protects those pages.

LMDB trusts its pages. With a wrong root, a wrong last page or a truncated file, it reads another tree, reuses
pages that are in use, or is killed by a signal. The walk follows both trees from their roots and checks that

- every page lies within the file and not beyond the last page, contains its own number, has the right kind,
  and is reached only once;
- the nodes of a page have no gaps or overlaps, because LMDB relies on their sizes when it moves them;
- the page counts, entry count and depth of both trees match the meta page;
- the keys of a tree ascend and fit the keys in its branches, because LMDB's searches rely on it;
- no page in use is on the free list, and no free page lies beyond the last page;
- the newest transaction in the free list is the meta page's, because each commit but the first frees pages.

The walk reads each leaf once, so it takes longer for a longer log, like verifying the records. `layout` has
the format. The main tree has either rows, as in the log, or the records of named trees, as in the state.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

from raftstate.errors import DataLossError
from raftstate.server.storage.pages.layout import (
    BRANCH,
    HEADER,
    LEAF,
    NO_PAGE,
    NODE,
    NODE_BIG_DATA,
    NODE_TREE,
    NUMBER,
    OVERFLOW,
    TREE,
)
from raftstate.server.storage.pages.meta_page import MetaPage, TreeRecord
from raftstate.server.storage.pages.tables import mapped

_OVERFLOW_PAGES = struct.Struct("=I")
_FIRST_DATA_PAGE = 2
_OTHER_ORDER_FLAGS = 0x02 | 0x04 | 0x08
"""MDB_REVERSEKEY, MDB_DUPSORT, MDB_INTEGERKEY: trees with one of these flags, such as the free list, have
another order.
"""


def check_pages(
    data_file: Path,
    meta: MetaPage,
    *,
    named: bool = False,
    trusted_key: bytes = b"",
    step: Callable[[], None] | None = None,
) -> int:
    """Check everything that `meta` leads to.

    Args:
        data_file: the data file. Nobody may be writing to the pages that `meta` leads to.
        meta: the meta page to start from.
        named: whether the main tree has records of named trees, which are then walked, too. In that case the
            free list may end before the meta page's transaction.
        trusted_key: don't read the pages with the large values of keys up to this one in the main tree, which
            are by far the most. The caller must make sure that they are not freed before another walk.
        step: called for each row.

    Returns:
        The highest page number in use or on the free list; 1 if there is none.

    Raises:
        DataLossError: the pages contradict the meta page.
        StorageError: the file can't be read.
    """
    with mapped(data_file) as content:
        try:
            if trusted_key and hasattr(content, "madvise"):
                content.madvise(mmap.MADV_RANDOM)  # few pages are read, and their neighbours are not needed
            return Walk(content, meta, named=named, trusted_key=trusted_key, step=step).run()
        except (struct.error, DataLossError) as error:
            raise DataLossError(
                f"the pages of {data_file} do not agree with its meta page {meta.page_number} "
                f"(transaction {meta.transaction_id}): {error}"
            ) from error


class Walk:
    """One pass over the trees of a meta page. Damage raises `DataLossError` or `struct.error`."""

    def __init__(
        self,
        content: mmap.mmap,
        meta: MetaPage,
        *,
        named: bool = False,
        trusted_key: bytes = b"",
        step: Callable[[], None] | None = None,
    ) -> None:
        self._content = content
        self._named = named
        self._trusted_key = b""
        self._trusted_key_in_main = trusted_key
        self._step = step
        self._meta = meta
        self._page_count = min(meta.last_page + 1, len(content) // meta.page_bytes)
        self._reached: set[int] = set()
        self._branch_pages = 0
        self._leaf_pages = 0
        self._overflow_pages = 0

    def free_pages(self) -> set[int]:
        """Check the free list, and return its pages."""
        free_pages: set[int] = set()
        newest = 0
        for key_at, data_at, size in self._walk_tree("free", self._meta.free):
            newest = max(newest, NUMBER.unpack_from(self._content, key_at)[0])
            (count,) = NUMBER.unpack_from(self._content, data_at)
            if (count + 1) * NUMBER.size > size:
                raise DataLossError(f"a free list of {size} bytes says that it has {count} pages")
            expected = len(free_pages) + count
            free_pages.update(struct.unpack_from(f"={count}Q", self._content, data_at + NUMBER.size))
            if len(free_pages) != expected:
                raise DataLossError("a page is on the free list twice")
        if not self._named:
            if self._meta.free.entries and newest != self._meta.transaction_id:
                raise DataLossError(f"the free list ends with transaction {newest}")
            if self._meta.transaction_id > 1 and not self._meta.free.entries:
                raise DataLossError("the free list is empty, and only that of the first transaction can be")
        return free_pages

    def check_trees(self) -> None:
        """Check all trees but the free list."""
        trees = []
        self._trusted_key = self._trusted_key_in_main
        kind = NODE_TREE if self._named else 0
        for key_at, data_at, size in self._walk_tree("main", self._meta.main, kind):
            if self._named:
                trees.append((repr(self._content[key_at:data_at]), self._record(data_at, size)))
        for name, tree in trees:
            for _ in self._walk_tree(name, tree):
                pass

    def run(self) -> int:
        """Check all trees and the free list, and that they share no page. Raises `DataLossError`."""
        free_pages = self.free_pages()
        self.check_trees()
        shared = self._reached & free_pages
        if shared:
            raise DataLossError(f"page {min(shared)} is in use and on the free list")
        if free_pages and not _FIRST_DATA_PAGE <= min(free_pages) <= max(free_pages) <= self._meta.last_page:
            raise DataLossError(
                f"pages {min(free_pages)} to {max(free_pages)} are free, the last is {self._meta.last_page}"
            )
        return max(self._reached | free_pages, default=_FIRST_DATA_PAGE - 1)

    def _record(self, data_at: int, size: int) -> TreeRecord:
        if size != TREE.size:
            raise DataLossError(f"the record of a named tree has {size} bytes, not {TREE.size}")
        return TreeRecord(*TREE.unpack_from(self._content, data_at))

    def _walk_tree(self, name: str, tree: TreeRecord, kind: int = 0) -> Iterator[tuple[int, int, int]]:
        """Yield (offset of key, offset and size of data) of each node in the leaves, then check the
        counts.
        """
        self._branch_pages = 0
        self._leaf_pages = 0
        self._overflow_pages = 0
        entries = 0
        pages: list[tuple[int, int, bytes, bytes | None]] = []
        if tree.root != NO_PAGE:
            pages.append((tree.root, 1, b"", None))
        is_ordered = not tree.flags & _OTHER_ORDER_FLAGS
        while pages:
            page, depth, first_key, end_key = pages.pop()
            offset, flags, upper, nodes = self._page(page)
            keys = self._keys(offset, nodes) if is_ordered else [b""] * len(nodes)
            if flags == BRANCH and depth < tree.depth:
                self._branch_pages += 1
                self._check_branch_nodes(page, offset, nodes, upper)
                if is_ordered:
                    keys[:1] = [first_key]  # the first key of a branch has no meaning
                    self._check_order(page, keys, first_key, end_key)
                for at, node in enumerate(nodes):
                    low, high, top, _ = NODE.unpack_from(self._content, offset + node)
                    next_key = keys[at + 1] if at + 1 < len(nodes) else end_key
                    pages.append((low | high << 16 | top << 32, depth + 1, keys[at], next_key))
            elif flags == LEAF and depth == tree.depth:
                self._leaf_pages += 1
                entries += len(nodes)
                if is_ordered:
                    self._check_order(page, keys, first_key, end_key)
                end = self._meta.page_bytes
                for node in sorted(nodes, reverse=True):
                    if self._step is not None:
                        self._step()
                    yield self._leaf_node(offset + node, offset + end, kind)
                    end = node
                if end != upper:
                    raise DataLossError(f"the nodes of page {page} begin at {end}, its space ends at {upper}")
            else:
                raise DataLossError(f"page {page} of the {name} tree has flags {flags:#x} at depth {depth}")
        got = (self._branch_pages, self._leaf_pages, self._overflow_pages, entries)
        expected = (tree.branch_pages, tree.leaf_pages, tree.overflow_pages, tree.entries)
        if got != expected or (tree.root == NO_PAGE and tree.depth):
            raise DataLossError(
                f"the {name} tree's branch, leaf, overflow pages and entries are {got}, not {expected}"
            )

    def _check_branch_nodes(self, page: int, offset: int, nodes: tuple[int, ...], upper: int) -> None:
        end = self._meta.page_bytes
        for node in sorted(nodes, reverse=True):
            node_end = node + NODE.size + NODE.unpack_from(self._content, offset + node)[3]
            if node_end + (node_end & 1) != end:
                raise DataLossError(f"a node of page {page} ends at {node_end}, the next begins at {end}")
            end = node
        if end != upper:
            raise DataLossError(f"the nodes of page {page} begin at {end}, its space ends at {upper}")

    def _keys(self, offset: int, nodes: tuple[int, ...]) -> list[bytes]:
        keys = []
        for node in nodes:
            _, _, _, key_bytes = NODE.unpack_from(self._content, offset + node)
            key_at = offset + node + NODE.size
            keys.append(self._content[key_at : key_at + key_bytes])
        return keys

    def _check_order(self, page: int, keys: list[bytes], first_key: bytes, end_key: bytes | None) -> None:
        """Check that the keys of a page ascend, beginning at `first_key`, and stay below `end_key`."""
        ends = keys[1:] if end_key is None else [*keys[1:], end_key]
        if keys and (keys[0] < first_key or any(key >= end for key, end in zip(keys, ends, strict=False))):
            raise DataLossError(f"the keys of page {page} are not in order")

    def _page(self, page: int) -> tuple[int, int, int, tuple[int, ...]]:
        """Visit a branch or leaf page. Return its offset in the file, its flags, the end of its space, and
        the offsets of its nodes within the page.
        """
        offset = self._mark_used(page, 1)
        number, _, flags, lower, upper = HEADER.unpack_from(self._content, offset)
        if number != page or not HEADER.size <= lower <= upper <= self._meta.page_bytes:
            raise DataLossError(
                f"page {page} says that it is page {number}, with its space at {lower} to {upper}"
            )
        count = (lower - HEADER.size) // 2
        return offset, flags, upper, struct.unpack_from(f"={count}H", self._content, offset + HEADER.size)

    def _leaf_node(self, offset: int, end: int, kind: int) -> tuple[int, int, int]:
        """Check the node between `offset` and `end`. Its flags must be `kind`, unless its value has pages of
        its own. Return the offsets of its key and data, and its size.
        """
        low, high, flags, key_bytes = NODE.unpack_from(self._content, offset)
        size = low | high << 16
        key_at = offset + NODE.size
        data_at = key_at + key_bytes
        node_end = data_at + (NUMBER.size if flags == NODE_BIG_DATA else size)
        if node_end + (node_end & 1) != end:
            raise DataLossError(f"the node at offset {offset} ends at {node_end}, the next begins at {end}")
        if flags == NODE_BIG_DATA:
            (page,) = NUMBER.unpack_from(self._content, data_at)
            count = -(-(size + HEADER.size) // self._meta.page_bytes)
            data_at = self._mark_used(page, count) + HEADER.size
            self._overflow_pages += count
            if self._trusted_key and self._content[key_at : key_at + key_bytes] <= self._trusted_key:
                return key_at, data_at, size
            number, _, kind, _, _ = HEADER.unpack_from(self._content, data_at - HEADER.size)
            (page_count,) = _OVERFLOW_PAGES.unpack_from(self._content, data_at - _OVERFLOW_PAGES.size)
            # A value keeps its pages if it shrinks in the transaction that wrote it. No log record does.
            fits = page_count >= count if self._named else page_count == count
            if (number, kind) != (page, OVERFLOW) or not fits:
                raise DataLossError(
                    f"overflow page {page} has (number, flags, pages) {(number, kind, page_count)}, "
                    f"and should have {(page, OVERFLOW, count)}"
                )
            if page_count > count:
                self._mark_used(page + count, page_count - count)
                self._overflow_pages += page_count - count
        elif flags != kind:
            raise DataLossError(f"the node at offset {offset} has flags {flags:#x} and {size} bytes of data")
        return key_at, data_at, size

    def _mark_used(self, page: int, count: int) -> int:
        """Mark `count` pages from `page` on as used. Return the offset of the first one in the file."""
        if not _FIRST_DATA_PAGE <= page <= self._page_count - count:
            raise DataLossError(
                f"pages {page} to {page + count - 1} are in use, and the last page is {self._page_count - 1}"
            )
        pages = range(page, page + count)
        if not self._reached.isdisjoint(pages):
            raise DataLossError(f"page {page} is reached twice")
        self._reached.update(pages)
        return page * self._meta.page_bytes
