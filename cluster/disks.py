"""Makes the disk of one running process slow, hung or cold. Only for Linux.

Each fault is a context manager. It raises `FailedPreconditionError` if this machine can't make the fault.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from cluster.interface import DiskReads
from raftstate.errors import FailedPreconditionError

CGROUPS = Path("/sys/fs/cgroup")
_PROCESS_MADVISE, _MADV_PAGEOUT = 440, 21
"""The numbers of a system call of Linux 5.10, and of its advice to reclaim pages."""


@contextmanager
def injected(pid: int, rule: str) -> Iterator[None]:
    """Make system calls of a process fail or wait. `rule` is the value of strace's option `inject`.

    Calls that still wait at the end of the block go on at once.
    """
    if shutil.which("strace") is None:
        raise FailedPreconditionError("strace is not installed")
    calls = rule.partition(":")[0]
    command = ["strace", "-f", "-o", os.devnull, f"--trace={calls}", f"--inject={rule}", "-p", str(pid)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            assert tracer.stderr is not None
            said = tracer.stderr.readline().strip()
            if "attached" not in said:
                raise FailedPreconditionError(f"strace can't attach to a node, which may need root: {said}")
            yield
        finally:
            tracer.terminate()
            tracer.communicate()


def delayed_syncs(pid: int, seconds: float) -> AbstractContextManager[None]:
    """Delay each sync of a process before it begins."""
    return injected(pid, f"fsync,fdatasync:delay_enter={round(seconds * 1e6)}")


@contextmanager
def cold_reads(pid: int, data: Path, reads_per_s: int) -> Iterator[None]:
    """Drop a node's state from the page cache, and limit its reads.

    `data` is its data directory. It must be on a whole block device, because a partition can't be limited.
    """
    with ExitStack() as undo:
        try:
            _limit_reads(undo, pid, data.stat().st_dev, reads_per_s)
            for path in data.glob("state-*/data.mdb"):
                with path.open("rb") as file:
                    os.fsync(file.fileno())  # dirty pages would stay
                    _page_out(pid, path.resolve())
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        except OSError as error:
            raise FailedPreconditionError(
                f"can't limit a node's reads, or drop its pages: {error}"
            ) from error
        yield


def count_reads(pid: int) -> DiskReads:
    """Return the reads of a node since its start. Its event loop runs on the main thread."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    major_faults = Path(f"/proc/{pid}/task/{pid}/stat").read_text().rpartition(")")[2].split()[9]
    return DiskReads(int(counters["read_bytes"]), int(major_faults))


def _page_out(pid: int, file: Path) -> None:
    """Reclaim the pages of a file that a process has mapped, because `posix_fadvise` skips those."""
    if sys.platform != "linux":
        raise FailedPreconditionError("only Linux can reclaim the pages of another process")
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    process = os.pidfd_open(pid)
    try:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            if line.endswith(str(file)):
                start, end = (int(each, 16) for each in line.split()[0].split("-"))
                span = (ctypes.c_size_t * 2)(start, min(end - start, file.stat().st_size))
                if syscall(_PROCESS_MADVISE, process, span, ctypes.c_size_t(1), _MADV_PAGEOUT, 0) < 0:
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(process)


def _limit_reads(undo: ExitStack, pid: int, device: int, reads_per_s: int) -> None:
    controller = "blkio" if (CGROUPS / "blkio").exists() else ""  # version 2 has one tree for all
    lines = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    home = CGROUPS / controller / {name: path for _, name, path in lines}[controller].lstrip("/")
    # In version 2, a group with processes can't have limited children.
    group = (home if controller else CGROUPS) / f"raftstate-cold-{pid}"
    group.mkdir()
    undo.callback(_dissolve, group, home)
    number = f"{os.major(device)}:{os.minor(device)}"
    if controller:
        (group / "blkio.throttle.read_iops_device").write_text(f"{number} {reads_per_s}")
    else:
        (group / "io.max").write_text(f"{number} riops={reads_per_s}")
    (group / "cgroup.procs").write_text(str(pid))


def _dissolve(group: Path, home: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        (home / "cgroup.procs").write_text(pid)
    group.rmdir()
