"""Starts server processes, and measures what a process uses (Linux only)."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from chaos.errors import UnavailableError

_STOP_TIMEOUT_S = 2.0
"""For stopping all servers together. Then the rest are killed, because their files are deleted anyway."""


@contextmanager
def servers(
    commands: Mapping[str, Sequence[str]], folder: Path, environment: Mapping[str, str] | None = None
) -> Iterator[dict[str, int]]:
    """Run servers, and stop them at the end, even if they are paused.

    Args:
        commands: name of each server -> its command.
        folder: gets the output of each server, as NAME.log.
        environment: the environment variables; None: those of this process.

    Yields their process ids by name.
    """
    running: dict[str, subprocess.Popen[bytes]] = {}
    try:
        for name, command in commands.items():
            with (folder / f"{name}.log").open("wb") as log:
                running[name] = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=environment,
                    # So a Ctrl-C at the terminal reaches only this process.
                    start_new_session=True,
                )
        yield {name: process.pid for name, process in running.items()}
    finally:
        for process in running.values():
            process.terminate()
            process.send_signal(signal.SIGCONT)
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for process in running.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def last_words(folder: Path) -> str:
    """Return the last line that each server of `servers` printed, for an error."""
    said = {log.stem: log.read_text(errors="replace").strip().splitlines() for log in folder.glob("*.log")}
    return "; ".join(f"{name}: {lines[-1]}" for name, lines in sorted(said.items()) if lines) or "nothing"


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time that these processes have used: user and system, of all their threads, including
    ended ones. Child processes are not counted.

    Raises `ProcessLookupError` if one of them does not exist.
    """
    total = 0.0
    for pid in pids:
        # The id that clock_getcpuclockid(3) returns; Python lacks that function. The clock counts
        # nanoseconds, while /proc/PID/stat counts in steps of 10 ms.
        clock = (~pid << 3) | 2
        try:
            total += time.clock_gettime(clock)
        except OSError:
            raise ProcessLookupError(f"there is no process {pid}") from None
    return total


def cpu_of_descendants() -> dict[int, float]:
    """Return `cpu_seconds` of this process, its children, their children and so on, by process id."""
    children: dict[int, list[tuple[int, float]]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            pid = int(stat.parent.name)
            parent = int(stat_fields(pid)[1])
            children.setdefault(parent, []).append((pid, cpu_seconds([pid])))
    found = [(os.getpid(), time.process_time())]
    for pid, _ in found:
        found += children.get(pid, [])
    return dict(found)


def cpu_with_reaped() -> float:
    """Return the CPU time of this process and all its descendants, including those that have ended."""
    while True:
        living = cpu_of_descendants()
        with suppress(FileNotFoundError, ProcessLookupError):
            # A process that is reaped meanwhile would count twice, or not at all.
            ticks = sum(int(field) for pid in living for field in stat_fields(pid)[13:15])
            if cpu_of_descendants().keys() == living.keys():
                return sum(living.values()) + ticks / os.sysconf("SC_CLK_TCK")


def stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the name: the state, the parent's id, and so on."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


def device_bytes_written(folder: Path) -> int | None:
    """Return the bytes that a folder's block device has got, from anyone. None: it has no such device."""
    device = folder.stat().st_dev
    try:
        stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
    except FileNotFoundError:
        return None
    return 512 * int(stat.split()[6])


def disk_bytes_written() -> int:
    """Return the bytes that have been written to all disks of this machine.

    The count of a process would not do: it has the pages that became dirty, not what the disk got.
    """
    stats = (device.with_name("stat").read_text() for device in Path("/sys/block").glob("*/device"))
    return 512 * sum(int(stat.split()[6]) for stat in stats)


def stolen_seconds() -> float:
    """Return how long an average core of this virtual machine has waited while its host ran others."""
    with Path("/proc/stat").open() as lines:
        ticks = int(next(lines).split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def cpu_wait_seconds(pids: Iterable[int]) -> float:
    """Return how long the threads of these processes have been ready to run, and have waited for a CPU."""
    waited_ns = 0
    for file in (file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            waited_ns += int(file.read_text().split()[1])
    return waited_ns / 1e9


@contextmanager
def on_cores(count: int | None) -> Iterator[int]:
    """Keep the processes that this thread starts on so many cores (None: on all), and yield their number.

    Raises `UnavailableError` if there are fewer.
    """
    allowed = os.sched_getaffinity(0)
    count = count or len(allowed)
    if count > len(allowed):
        raise UnavailableError(f"--cores is {count}, but this process may use only {len(allowed)}")
    os.sched_setaffinity(0, sorted(allowed)[:count])
    try:
        yield count
    finally:
        os.sched_setaffinity(0, allowed)


def anonymous_bytes(pid: int) -> int:
    """Return the size of a process's own memory, without mapped files such as the node's state.

    Raises `ProcessLookupError` if there is no such process.
    """
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        raise ProcessLookupError(f"there is no process {pid}") from None
    for line in status.splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) * 1024
    raise ProcessLookupError(f"process {pid} has ended")
