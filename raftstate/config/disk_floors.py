"""The default minimums of free disk space. A node enforces them, and `doctor` reports them."""

from __future__ import annotations

SOFT_FLOOR_BYTES_MAX = 1 << 30
HARD_FLOOR_BYTES_MAX = 256 << 20


def default_soft_floor_bytes(disk_bytes: int) -> int:
    """Return the free space below which a node refuses puts. On a small disk, that is a fifth of it."""
    return min(SOFT_FLOOR_BYTES_MAX, disk_bytes // 5)


def default_hard_floor_bytes(disk_bytes: int) -> int:
    """Return the free space below which a node only serves reads. On a small disk, that is a tenth of it."""
    return min(HARD_FLOOR_BYTES_MAX, disk_bytes // 10)
