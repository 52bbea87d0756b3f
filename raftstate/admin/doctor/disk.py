"""Checks the disk of a data directory: file system, sync latency and free space."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from pathlib import Path

from raftstate._util.fsync import sync_content, sync_file
from raftstate._util.mounts import Mount, mount_of, read_mounts
from raftstate._util.threads import Workers
from raftstate.admin.doctor.finding import Finding, all_of, failed, note, ok, warning
from raftstate.config.disk_floors import default_hard_floor_bytes, default_soft_floor_bytes

WRITES = 200
WRITE_BYTES = 4_096
PROBE_S_MAX = 10.0
"""Stop early on a very slow disk: the result is clear before all writes are done."""
P99_S_GOOD = 0.010
"""etcd recommends a p99 below 10 ms. Every write waits for the disks of a majority."""
P99_S_MAX = 0.200
"""Half the time after which a leader hands over (`leadership.LOG_WRITE_STALL_NS`)."""
P50_S_DOUBTFUL = 0.000_020
"""No disk is this fast. It is memory, or a write-back cache that a power cut empties."""

_MEMORY = frozenset({"tmpfs", "ramfs", "devtmpfs"})
_LAYERED = frozenset({"overlay", "aufs"})
_WITHOUT_BARRIERS = frozenset({"nobarrier", "barrier=0"})


def diagnose(data: Path) -> Iterator[Finding]:
    """Yield findings about the disk that holds the data directory. The directory need not exist yet."""
    folder = nearest(data)
    try:
        mounts = read_mounts()
    except OSError:
        yield note("file system", "unknown: this system has no /proc/self/mountinfo")
    else:
        mount = mount_of(folder.resolve(), mounts)
        no_mount = note("file system", "unknown: / is no mount here, as in a chroot")
        yield no_mount if mount is None else judge_mount(mount)
    yield from all_of("disk space", check_space(folder))
    yield check_syncs(folder)


def nearest(data: Path) -> Path:
    """Return `data`, or the existing folder in which it would be created."""
    folder = data.absolute()
    while not os.path.isdir(folder):  # it also looks missing in a folder that this user may not enter
        folder = folder.parent
    return folder


def judge_mount(mount: Mount) -> Finding:
    """Evaluate a file system."""
    check = "file system"
    found = f"{mount.kind} at {mount.point}"
    if "ro" in mount.options:
        return failed(
            check, f"{found}, mounted read-only", "remount it read-write; the kernel's log may say why"
        )
    if mount.is_remote:
        return failed(
            check,
            found,
            "locks and memory maps of a shared or user-space file system are not those that LMDB needs: use a"
            " local disk (ext4, xfs)",
        )
    if mount.options & _WITHOUT_BARRIERS:
        return failed(
            check, f"{found}, without write barriers", "remount it with barriers: a power cut loses data"
        )
    if mount.kind in _MEMORY:
        return warning(check, found, "it is memory: nothing outlives a restart of the machine; use a disk")
    if mount.kind in _LAYERED:
        return warning(check, found, "it is deleted with its container: put the data directory on a volume")
    return ok(check, found)


def check_space(folder: Path) -> Iterator[Finding]:
    """Yield a finding about the free space of a folder's file system."""
    usage = shutil.disk_usage(folder)
    yield judge_space(usage.free, usage.total)


def judge_space(free_bytes: int, total_bytes: int) -> Finding:
    """Evaluate the free space."""
    soft = default_soft_floor_bytes(total_bytes)
    hard = default_hard_floor_bytes(total_bytes)
    found = f"{free_bytes / 1e9:,.1f} of {total_bytes / 1e9:,.1f} GB free"
    if free_bytes < hard:
        return failed("disk space", f"{found}; below {hard / 1e6:,.0f} MB only reads go on", "make room now")
    if free_bytes < soft:
        return failed("disk space", f"{found}; below {soft / 1e6:,.0f} MB no puts are taken", "make room")
    if free_bytes < min(4 * soft, 0.4 * total_bytes):  # four floors would be most of a small disk
        return warning(
            "disk space", f"{found}; below {soft / 1e6:,.0f} MB no puts are taken", "make room soon"
        )
    return ok("disk space", found)


def check_syncs(folder: Path) -> Finding:
    """Measure how long the folder's disk takes to make 4 KiB durable."""
    thread = Workers("raftstate-doctor")  # a sync may never return
    probe = thread.submit(time_syncs, folder, time.perf_counter)
    thread.shutdown(wait=False)
    if wait([probe], 2 * PROBE_S_MAX).not_done:
        found = f"the disk hangs: the syncs in {folder} have not ended within {2 * PROBE_S_MAX:g} s"
        return failed("sync latency", found, "read the kernel's log, or use another disk")
    try:
        return judge_syncs(probe.result())
    except OSError as error:
        return failed(
            "sync latency",
            f"nothing could be written in {folder}: {error.strerror}",
            "let the user that runs the node own the data directory",
        )


def time_syncs(folder: Path, clock: Callable[[], float]) -> list[float]:
    """Repeatedly write 4 KiB and sync them, in a file that is then removed. Return the times in s."""
    times: list[float] = []
    with tempfile.TemporaryFile(dir=folder, prefix="raftstate-doctor-") as file:
        descriptor = file.fileno()
        # Fill the file first, so that the timed writes overwrite blocks, as writes to LMDB's files do.
        # After an append, the sync would also have to write the file's new size.
        os.pwrite(descriptor, bytes(WRITES * WRITE_BYTES), 0)
        sync_file(descriptor)
        until = clock() + PROBE_S_MAX
        for number in range(WRITES):
            block = number.to_bytes(8, "big") * (WRITE_BYTES // 8)
            began = clock()
            os.pwrite(descriptor, block, number * WRITE_BYTES)
            sync_content(descriptor)
            ended = clock()
            times.append(ended - began)
            if ended > until:
                break
    return times


def judge_syncs(times: Sequence[float]) -> Finding:
    """Evaluate the sync times."""
    ascending = sorted(times)
    p50 = ascending[len(times) // 2]
    p99 = ascending[min(len(times) - 1, len(times) * 99 // 100)]
    check = "sync latency"
    found = f"p50 {p50 * 1e3:.2f} ms, p99 {p99 * 1e3:.2f} ms of {len(times)} writes of {WRITE_BYTES} bytes"
    if p99 > P99_S_MAX:
        return failed(check, found, "writes and elections wait for it: use a quicker disk (SSD)")
    if p99 > P99_S_GOOD:
        return warning(check, found, f"every write waits for it: a p99 below {P99_S_GOOD * 1e3:g} ms is good")
    if p50 < P50_S_DOUBTFUL:
        return note(
            check, found, "no disk is so quick: if this is a cache without a battery, a power cut loses data"
        )
    return ok(check, found)
