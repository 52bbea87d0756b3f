"""The layout of LMDB 0.9's pages on a 64-bit machine, in the machine's byte order.

    page header (16 bytes)  number u64, pad u16, flags u16, lower u16 and upper u16 (overflow: page count u32)
    node (8 bytes + key)    low u16, high u16, flags u16, key size u16; a leaf's data follows the key

After the header, up to `lower`, come the offsets of the page's nodes (u16 each), in key order. The nodes lie
between `upper` and the end of the page. In a leaf, `low` and `high` are the halves of the data's size. In a
branch, they and the node's flags are the three parts of the child's page number.
"""

from __future__ import annotations

import struct

HEADER = struct.Struct("=QHHHH")
NODE = struct.Struct("=HHHH")
NUMBER = struct.Struct("=Q")
"""A page number, a transaction id or a count."""
TREE = struct.Struct("=IHHQQQQQ")
"""The fields of a `meta_page.TreeRecord`."""

NO_PAGE = (1 << 64) - 1
"""The root of an empty tree."""

# Flags of a page.
BRANCH = 0x01
LEAF = 0x02
OVERFLOW = 0x04
"""Overflow pages hold one large value."""

NODE_BIG_DATA = 0x01
"""A flag of a leaf's node: its data is the number of an overflow page."""
NODE_TREE = 0x02
"""A flag of a leaf's node: its data is the record of a named tree."""

PREFETCH_BYTES = 128 << 10
"""The most pages to ask the system for in one hint. On some disks, Linux reads no more for one call."""
