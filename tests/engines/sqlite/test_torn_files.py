"""No file that kills and power cuts have left is refused, and none lacks an answered write.

In each round, several processes write, erase and checkpoint, until each has killed itself right after one of
SQLite's writes. So the others go on over a torn commit, and the last one leaves data that is not synced. The
next round continues these files, without a clean close in between.
"""

from __future__ import annotations

import _sqlite3
import ctypes
import multiprocessing
import os
import random
import shutil
import signal
from collections import Counter
from itertools import count

import pytest

import raftstate
from raftstate.admin.doctor.sqlite import diagnose
from raftstate.engines.sqlite import cleanup, writer
from tests.engines.sqlite.logs import answers
from tests.support.small_disk import small_disk

pytestmark = [pytest.mark.sqlite, pytest.mark.processes, pytest.mark.root]

SECTOR, WAL_HEADER, FRAME_HEADER = 512, 32, 24
ROUNDS_PER_STORE = 15
ENDS = "kill", "power cut", "power cut out of order"

Write = ctypes.CFUNCTYPE(ctypes.c_ssize_t, ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int64)


class Vfs(ctypes.Structure):
    """SQLite's `sqlite3_vfs`, up to `xSetSystemCall`."""

    _fields_ = (
        ("numbers", ctypes.c_int * 3),
        ("pointers", ctypes.c_void_p * 16),
        ("set_system_call", ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, Write)),
    )


def after_each_write(callback):
    """Tell a function what SQLite writes, and to which file. Keep the result."""

    @Write
    def write(descriptor, address, size, offset):
        content = ctypes.string_at(address, size)
        written = os.pwrite(descriptor, content, offset)
        callback(os.readlink(f"/proc/self/fd/{descriptor}"), content)
        return written

    find = ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_vfs_find
    find.restype = ctypes.POINTER(Vfs)
    vfs = find(None)
    assert 0 in [vfs.contents.set_system_call(vfs, name, write) for name in (b"pwrite", b"pwrite64")]
    return write


def write_until_killed(path, logs, name):
    draw, ends_commit = random.Random(name), False
    cleanup.SWEEP_DELAY_MS, writer.CLEANUP_S = 0, 0.01
    chances = {"commit": draw.choice([0.01, 0.05, 0.5]), "frame": 0.0005, "restart": 0.1, "checkpoint": 0.001}

    def maybe_die(file, content):
        nonlocal ends_commit
        place = "checkpoint" if file == str(path) else "commit" if ends_commit else "frame"
        if len(content) == WAL_HEADER:
            place = "restart"
        ends_commit = len(content) == FRAME_HEADER and any(content[4:8])
        if draw.random() < chances[place]:
            (logs / f"{name}.killed").write_text(place)
            os.kill(os.getpid(), signal.SIGKILL)

    _hook, numbers = after_each_write(maybe_die), count()
    with open(logs / f"{name}.out", "wb", buffering=0) as out:
        while True:
            with raftstate.connect(f"sqlite:///{path}", timeout=120) as store:
                for _ in range(draw.randrange(100)):
                    key, filler = f"own/{name}/{next(numbers)}", bytes(draw.choice([0, 0, 9_000, 300_000]))
                    done = store.txn().then(raftstate.Put(key, b""), raftstate.Put("filler", filler)).commit()
                    out.write(f"{key} {done.revision}\n".encode())
                    if draw.random() < 0.03:
                        store.erase("filler")


def kill_writers(path, logs, names):
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=write_until_killed, args=(path, logs, name)) for name in names]
    try:
        for process in processes:
            process.start()
        for process in processes:
            process.join(120)
        assert [process.exitcode for process in processes] == [-signal.SIGKILL] * len(names)
    finally:
        for process in filter(multiprocessing.Process.is_alive, processes):
            process.kill()
            process.join()


def mixed(synced, written, draw):
    """Return a file of which the disk has taken some of the unsynced sectors, and perhaps the new size."""
    content, share = bytearray(synced.ljust(len(written), b"\0")), draw.choice([0.5, 0.9, 0.99])
    for at in range(0, len(written), SECTOR):
        if draw.random() < share:
            content[at : at + SECTOR] = written[at : at + SECTOR].ljust(SECTOR, b"\0")
    return content[: draw.choice([len(written), max(len(written), len(synced))])]


def cut_power(disk, files, draw):
    """`files`: those whose unsynced sectors reach the disk in any order. Return whether there were any."""
    written = {file: file.read_bytes() for file in files if file.exists()}
    disk.cut_power()
    disk.restore_power()
    unsynced = [file for file in written if file.exists() and file.read_bytes() != written[file]]
    for file in unsynced:
        with file.open("r+b") as opened:
            content = mixed(opened.read(), written[file], draw)
            os.pwrite(opened.fileno(), content, 0)
            opened.truncate(len(content))
            os.fsync(opened)
    return bool(unsynced)


def check_a_copy(path, logs, scratch):
    """Open a copy, because a close would replace the torn WAL."""
    shutil.rmtree(scratch, ignore_errors=True)
    copy = shutil.copytree(path.parent, scratch) / path.name
    with raftstate.connect(f"sqlite:///{copy}", timeout=60) as store:
        stored = {row.key: row.mod_revision for row in store.scan(prefix="own/")}
    assert answers(logs).items() <= stored.items()
    assert diagnose(str(copy), verifies=True)[0].verdict == "ok"


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    "rounds", [pytest.param(6, marks=pytest.mark.gate), pytest.param(300, marks=pytest.mark.prove)]
)
def test_no_healthy_file_is_refused(tmp_path, rounds):
    draw, seen = random.Random(1), Counter()
    with small_disk(tmp_path, 1 << 30, journal=True) as disk:
        path = disk.path / "store" / "state.db"
        for number in range(rounds):
            if number % ROUNDS_PER_STORE == 0:
                logs = tmp_path / f"logs-{number}"
                logs.mkdir()
                shutil.rmtree(path.parent, ignore_errors=True)
                path.parent.mkdir()
                with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
                    store.put("filler", b"")
            kill_writers(path, logs, [f"{number}-{each}" for each in range(draw.randint(1, 4))])
            end = ENDS[number % len(ENDS)]
            if end != "kill":
                files = [path, path.with_name("state.db-wal")] if end == ENDS[-1] else []
                seen["cuts that tore a file out of order"] += cut_power(disk, files, draw)
            seen[end] += 1
            check_a_copy(path, logs, tmp_path / "copy")
    seen.update(f"killed in a {each.read_text()}" for each in tmp_path.glob("logs-*/*.killed"))
    seen["answered writes"] = sum(len(answers(each)) for each in tmp_path.glob("logs-*"))
    print(dict(seen))
    assert seen["cuts that tore a file out of order"]
