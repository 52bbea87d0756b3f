"""Lets a folder's leases run while no program has it open.

Each log entry has the lease clock and the time of day. So the time since the last entry is the time that the
lease clock has missed. A node of `serve` leaves it out: its clients can't renew while it is down.

A restore or the first opening writes its time into the file `leases-run-since`, and only later time counts.
So a folder whose leases have stood still so far loses no key at once.
The file also follows the entries' times, because a clock that is behind takes those back. The time up to them
must not count twice.
"""

from __future__ import annotations

from pathlib import Path

from raftstate._util.logs import get_logger
from raftstate.errors import StorageError
from raftstate.server.app.stores import Stores
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.storage.files import durable_write, read_checksummed, with_checksum

log = get_logger(__name__)

SINCE = "leases-run-since"
_FOLLOW_MS = 3_600_000
"""How far the file may lag behind the entries. Most openings then write nothing."""


def count_closed_time(stores: Stores, driver: Driver) -> int:
    """Advance the lease clock of a node that has not started. Return by how many ms."""
    now_ms = driver.world.clock.wall_ns() // 1_000_000
    data = stores.directory.path
    since = read_checksummed(data / SINCE)
    if not since:
        note_since(data, now_ms)
        return 0
    stamp = driver.last_stamp()
    if stamp.wall_clock_ms > int(since) + (0 if now_ms < stamp.wall_clock_ms else _FOLLOW_MS):
        note_since(data, stamp.wall_clock_ms)
    closed_ms = max(0, now_ms - max(stamp.wall_clock_ms, int(since)))
    driver.lease_clock.raise_to(stamp.lease_clock_ms + closed_ms)
    return closed_ms


def note_since(data: Path, time_ms: int) -> None:
    """Note in a data directory from when its leases run."""
    try:
        durable_write(data / SINCE, with_checksum(b"%d" % time_ms))
    except StorageError as error:  # a full folder must open, so that its keys can be deleted
        log.warning("can't note from when leases run while the folder is closed", reason=str(error))
