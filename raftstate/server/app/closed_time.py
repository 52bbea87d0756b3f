"""Lets a folder's leases run while no program has it open.

Each log entry has the lease clock and the time of day. So the time since the last entry is the time that the
lease clock has missed. A node of `serve` leaves it out: its clients can't renew while it is down.

The first opening writes its time into the file `leases-run-since`, and only later time counts. So a folder
without that file loses no key at once: one that was restored, or one whose leases have stood still so far.
"""

from __future__ import annotations

from raftstate._util.logs import get_logger
from raftstate.errors import StorageError
from raftstate.server.app.stores import Stores
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.storage.files import durable_write, read_checksummed, with_checksum

log = get_logger(__name__)

SINCE = "leases-run-since"


def count_closed_time(stores: Stores, driver: Driver) -> int:
    """Advance the lease clock of a node that has not started. Return by how many ms."""
    now_ms = driver.world.clock.wall_ns() // 1_000_000
    path = stores.directory.path / SINCE
    since = read_checksummed(path)
    if not since:
        try:
            durable_write(path, with_checksum(b"%d" % now_ms))
        except StorageError as error:  # a full folder must open, so that its keys can be deleted
            log.warning("leases will stand still while the folder is closed", reason=str(error))
        return 0
    stamp = driver.last_stamp()
    closed_ms = max(0, now_ms - max(stamp.wall_clock_ms, int(since)))
    driver.lease_clock.raise_to(stamp.lease_clock_ms + closed_ms)
    return closed_ms
