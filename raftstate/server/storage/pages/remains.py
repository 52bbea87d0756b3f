"""Reads the surviving rows of a damaged LMDB file, for `raftstate recover`. A row counts as whole only if its
checksum matches.

An LMDB file is an array of pages; `layout` shows their bytes. Pages 0 and 1 are meta pages. Each describes
one commit, and points to two B-trees: the main tree, which lists the named trees (our tables), and the
free list, which lists the unused pages. A tree has branch pages and leaf pages, whose entries are
called nodes. A leaf's node is a row. A large value lies apart from it, on adjacent overflow pages.

A file also holds pages that earlier commits have freed, and their rows are whole but out of date. Two
structures show which pages a commit uses: its trees, and its free list. Either one is enough.
"""

from __future__ import annotations

import errno
import mmap
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from raftstate.errors import DataLossError
from raftstate.server.storage.files import disk_errors
from raftstate.server.storage.pages.check import Walk
from raftstate.server.storage.pages.layout import (
    BRANCH,
    HEADER,
    LEAF,
    NODE,
    NODE_BIG_DATA,
    NUMBER,
    OVERFLOW,
    TREE,
)
from raftstate.server.storage.pages.meta_page import META_BYTES, MetaPage, TreeRecord

Row = tuple[bytes, bytes]

_OVERFLOW_HEADER = struct.Struct("=QHHI")
"""The header of a value's first overflow page: page number, padding, flags and page count."""
_CORRECTED_BYTES_MAX = 16 << 10
"""The search for a flipped bit takes quadratic time: some tenths of a second for a row of this size."""
_CORRECTIONS_MAX = 1_000
"""With more damaged rows than this, flipped bits are not the cause."""


class Remains:
    """A copy of a file in memory. A missing file has no rows, and unreadable blocks are zeros.

    Args:
        file: the data file.
        is_whole: returns whether a key and a value fit their checksum.
        meta: the commit to read; None: the newest one that the file names.

    Raises `StorageError` if the file can't be opened.
    """

    def __init__(
        self, file: Path, is_whole: Callable[[bytes, bytes], bool], meta: MetaPage | None = None
    ) -> None:
        self._content = _copy_into_memory(file)
        self._is_whole = is_whole
        self._corrections = 0
        self._meta = meta or self._newest_meta()
        self._page_bytes = mmap.PAGESIZE if self._meta is None else self._meta.page_bytes
        self._page_count = len(self._content) // self._page_bytes

    def _newest_meta(self) -> MetaPage | None:
        found = []
        for at in (0, mmap.PAGESIZE):
            with suppress(DataLossError):
                found.append(MetaPage.parse(self._content[at : at + META_BYTES], source=""))
        return max(found, key=lambda page: page.transaction_id, default=None)

    def trees(self) -> dict[bytes, TreeRecord]:
        """Return the records of the named trees that can be found."""
        if self._meta is None:
            return {}
        return {
            name: TreeRecord(*TREE.unpack(record))
            for page in self._leaves(self._meta.main)
            for name, record in self._nodes(page)
            if len(record) == TREE.size
        }

    def current(self) -> Iterator[list[Row]]:
        """Yield the whole rows of each leaf in the commit's named trees."""
        for page in self._current_pages():
            yield self._rows(page, lambda _: True)

    def everything(self, should_correct: Callable[[bytes], bool] = lambda _: False) -> Iterator[list[Row]]:
        """Yield the whole rows of each leaf in the file, whichever commit has written it.

        `should_correct` gets the key of a damaged row, and returns whether to search that row for a flipped
        bit.
        """
        for page in range(2, self._page_count):
            yield self._rows(page, should_correct)

    def large_values(self) -> Iterator[tuple[bytes, int]]:
        """Yield the bytes of each value on overflow pages, and a lower bound of its size.

        Only the value's leaf has its exact size, and that leaf may be lost. So the bytes run to the end of
        the last page, and the value ends somewhere within that page.
        """
        for page in range(2, self._page_count):
            offset = page * self._page_bytes
            number, _, kind, count = _OVERFLOW_HEADER.unpack_from(self._content, offset)
            if (number, kind) == (page, OVERFLOW) and count:
                value = self._content[offset + HEADER.size : offset + count * self._page_bytes]
                yield value, len(value) - self._page_bytes

    def beginning_with(self, start: bytes) -> Iterator[bytes]:
        """Yield a page's length of bytes from each offset in the file where `start` occurs."""
        at = -1
        while (at := self._content.find(start, at + 1)) >= 0:
            yield self._content[at : at + self._page_bytes]

    def _current_pages(self) -> set[int]:
        """Return the pages that may hold the commit's rows. There are three ways, the best one first:

        - The trees are intact: take the leaves of the named trees.
        - Only the free list is intact: take all pages in use, except those that hold LMDB's own records. This
          includes branches and overflow pages, which `_nodes` skips.
        - Both are damaged: take the leaves that can still be reached.
        """
        meta = self._meta
        if meta is None:
            return set()
        try:
            Walk(self._content, meta, named=True).check_trees()
        except (struct.error, DataLossError):
            with suppress(struct.error, DataLossError):  # the free list is damaged, too
                walk = Walk(self._content, meta, named=True)
                without_rows = walk.free_pages() | self._leaves(meta.free) | {meta.main.root}
                return set(range(2, min(meta.last_page + 1, self._page_count))) - without_rows
        return {page for tree in self.trees().values() for page in self._leaves(tree)}

    def _leaves(self, tree: TreeRecord) -> set[int]:
        """Return the pages that can be reached from the root of a tree, and are not branches."""
        seen = set()
        leaves = set()
        pages = [tree.root]
        while pages:
            page = pages.pop()
            if page in seen or page >= self._page_count:
                continue
            seen.add(page)
            offset = page * self._page_bytes
            _, _, kind, _, _ = HEADER.unpack_from(self._content, offset)
            if kind != BRANCH:
                leaves.add(page)
                continue
            for node in self._node_offsets(offset):
                low, high, top, _ = NODE.unpack_from(self._content, offset + node)
                pages.append(low | high << 16 | top << 32)  # the child's page number
        return leaves

    def _node_offsets(self, offset: int) -> list[int]:
        """Return where the nodes of the page at `offset` begin, counted from the start of that page."""
        _, _, _, lower, _ = HEADER.unpack_from(self._content, offset)
        count = max(0, min(lower, self._page_bytes) - HEADER.size) // 2
        pointers = struct.unpack_from(f"={count}H", self._content, offset + HEADER.size)
        return [node for node in pointers if node <= self._page_bytes - NODE.size]

    def _nodes(self, page: int) -> Iterator[Row]:
        """Yield the rows of a leaf, without checking their checksums.

        Nodes are found in two ways, because either may be damaged. The page lists their offsets after its
        header. And they lie back to back from the offset `upper` on, so each begins where another one ends.
        """
        content = self._content
        offset = page * self._page_bytes
        number, _, kind, _, upper = HEADER.unpack_from(content, offset)
        # Allow for one fault in the header: a flipped bit in the page number, or wrong flags. With more, this
        # may be the middle of a large value, where pages have no header.
        faults = (number ^ page).bit_count() + (kind != LEAF)
        if kind in (BRANCH, OVERFLOW) or faults > 1:
            return
        seen = set()
        nodes = [upper, *self._node_offsets(offset)]
        while nodes:
            node = nodes.pop()
            if node in seen or not HEADER.size <= node <= self._page_bytes - NODE.size - NUMBER.size:
                continue
            seen.add(node)
            low, high, flags, key_bytes = NODE.unpack_from(content, offset + node)
            size = low | high << 16
            key_at = offset + node + NODE.size
            data_at = key_at + key_bytes
            end = data_at - offset + (NUMBER.size if flags & NODE_BIG_DATA else size)
            if key_bytes and end <= self._page_bytes:
                nodes.append(end + (end & 1))  # nodes begin at even offsets
                if flags & NODE_BIG_DATA:  # the node has only the number of the value's first overflow page
                    data_at = NUMBER.unpack_from(content, data_at)[0] * self._page_bytes + HEADER.size
                yield content[key_at : key_at + key_bytes], content[data_at : data_at + size]

    def _rows(self, page: int, should_correct: Callable[[bytes], bool]) -> list[Row]:
        """Return the rows of a leaf that fit their checksums, if need be after correcting one bit."""
        rows = []
        for key, value in self._nodes(page):
            if self._is_whole(key, value):
                rows.append((key, value))
            elif (
                should_correct(key)
                and len(value) <= _CORRECTED_BYTES_MAX
                and self._corrections < _CORRECTIONS_MAX
            ):
                self._corrections += 1
                rows += self._correct_flipped_bit(key, value)
        return rows

    def _correct_flipped_bit(self, key: bytes, value: bytes) -> list[Row]:
        """Return a list with the corrected row, if flipping one bit makes it fit its checksum.

        The checksum has 64 bits, so a match by chance is too unlikely to matter.
        """
        both = bytearray(key + value)
        for bit in range(8 * len(both)):
            both[bit >> 3] ^= 1 << (bit & 7)
            row = bytes(both[: len(key)]), bytes(both[len(key) :])
            if self._is_whole(*row):
                return [row]
            both[bit >> 3] ^= 1 << (bit & 7)
        return []


def _copy_into_memory(file: Path) -> mmap.mmap:
    """Copy a file into memory. A map of it would kill the process at a block that the disk can't read."""
    with disk_errors("reading a damaged file", file), suppress(FileNotFoundError), open(file, "rb") as opened:
        content = mmap.mmap(-1, os.fstat(opened.fileno()).st_size or 1)
        for at in range(0, len(content), mmap.PAGESIZE):
            try:
                block = os.pread(opened.fileno(), mmap.PAGESIZE, at)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            else:
                content[at : at + len(block)] = block
        return content
    return mmap.mmap(-1, 1)
