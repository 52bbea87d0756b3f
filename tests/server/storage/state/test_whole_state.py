"""A child process encodes and verifies a large state, from a copy of the file if there is room."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftstate.errors import ClosedError, DataLossError, StorageError
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage import child_steps, files
from raftstate.server.storage.state import whole_state
from raftstate.server.storage.state.snapshot import describe, write_snapshot
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.whole_state import Work, feed_state
from tests.server.machine.rig import batch, entry, put
from tests.server.storage.snapshot_helpers import names, new_state, prepare, snapshot_of
from tests.server.storage.state_model import rows_in
from tests.support.children import children_of, is_running
from tests.support.small_disk import small_disk
from tests.support.waiting import until

pytestmark = [pytest.mark.gate, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

KEYS = 6_000
NO_ROOM = 1 << 60


def write(store: StateStore, pairs: list[tuple[bytes, bytes]]) -> None:
    with store.write() as tables:
        machine = Machine(tables)
        commands = [put(serial, key, value) for serial, (key, value) in enumerate(pairs, 1)]
        machine.apply(tables, [entry(machine.applied_index + 1, batch(*commands))])


def overwrite(store: StateStore, number: int) -> None:
    """Change each leaf of the index, and let LMDB reuse all pages that nobody reads."""
    write(store, [(b"key-%05d" % n, b"%d" % number) for n in range(0, KEYS, 20)])
    store.checkpoint(0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StateStore]:
    """Has trees of several levels, values on pages of their own, and buffered rows."""
    store = new_state(tmp_path / "node", [])
    for start in range(0, KEYS, 500):
        write(store, [(b"key-%05d" % n, os.urandom(200)) for n in range(start, start + 500)])
    write(store, [(b"large-%d" % size, os.urandom(size)) for size in (2_000, 4_080, 70_000, 900_000)])
    store.checkpoint(0)
    write(store, [(b"key-00007", b"buffered"), (b"last", b"buffered")])
    yield store
    store.close(clean=False)


@pytest.fixture(autouse=True)
def all_are_large(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(whole_state, "CHILD_ROWS_MIN", 0)
    before = children()
    yield
    assert children() <= before


def children() -> set[int]:
    return children_of(os.getpid())


def unnamed_files(folder: Path) -> list[str]:
    targets = (os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())
    return [target for target in targets if target.startswith(str(folder)) and target.endswith("(deleted)")]


def by_thread(store: StateStore) -> bytes:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(whole_state, "CHILD_ROWS_MIN", 1 << 60)
        return snapshot_of(store)


def encoded(store: StateStore, after_piece: Callable[[], None] = lambda: None, keep_free: int = 0) -> bytes:
    pieces = []

    def feed(piece: bytes) -> None:
        pieces.append(piece)
        after_piece()

    with store.read() as tables:
        feed_state(tables, describe(tables, read_meta(tables)), feed, Work(keep_free_bytes=keep_free))
    assert unnamed_files(store.path.parent) == []
    return b"".join(pieces)


@pytest.mark.parametrize("has_room", [True, False])
def test_a_child_writes_the_same_bytes_as_a_thread_despite_later_writes(
    store: StateStore, has_room: bool
) -> None:
    expected, before = by_thread(store), children()
    seen = set()

    def look_and_write() -> None:
        readers, _ = store.readers()  # one is the checkpoint's
        holds_pages = sum(reader.transaction_id is not None for reader in readers) > 1
        seen.add((len(children() - before), len(unnamed_files(store.path.parent)), holds_pages))
        for number in range(4):
            overwrite(store, number)

    assert encoded(store, look_and_write, 0 if has_room else NO_ROOM) == expected
    assert seen == {(1, 1, False) if has_room else (1, 0, True)}


def test_a_large_copy_is_synced_and_freed_piece_by_piece(
    store: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_state, "UNSYNCED_COPY_BYTES_MAX", 0)
    monkeypatch.setattr(whole_state, "COPY_PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(files, "SHRINK_BYTES", 1 << 20)
    growing, shrinking, size_bytes = [], [], store.size_bytes()
    monkeypatch.setattr(whole_state, "sync_content", lambda fd: growing.append(os.fstat(fd).st_size))
    monkeypatch.setattr(files, "sync_file", lambda fd: shrinking.append(os.fstat(fd).st_size))
    assert encoded(store) == by_thread(store)
    assert growing == [*range(1 << 20, size_bytes, 1 << 20), size_bytes]
    assert shrinking == list(range(size_bytes - (1 << 20), 1 << 20, -1 << 20)) != []


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_a_snapshot_is_made_although_the_copy_fails(
    store: StateStore, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def fail(_source: int, target: int, *_: int) -> None:
        os.write(target, bytes(4096))
        raise OSError(number, os.strerror(number))

    def has_no_copy() -> None:
        assert unnamed_files(store.path.parent) == []

    monkeypatch.setattr(whole_state, "copy_range", fail)
    assert encoded(store, has_no_copy) == by_thread(store)


@pytest.mark.parametrize("keep_free", [0, NO_ROOM])
@pytest.mark.parametrize(
    ("module", "name", "value"),
    [
        (sys, "executable", "/bin/uwsgi"),
        (sys, "executable", "/absent/python"),
        (child_steps, "_PROGRAM", "raise SystemExit(1)"),
        (child_steps, "_INSTALLATION", (1, 1)),
    ],
    ids=["application server", "no interpreter", "no package", "upgraded package"],
)
def test_a_thread_does_the_work_if_no_child_can(
    store: StateStore,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: object,
    name: str,
    value: object,
    keep_free: int,
) -> None:
    expected = by_thread(store)
    monkeypatch.setattr(module, name, value)
    assert encoded(store, lambda: overwrite(store, 1), keep_free) == expected
    prepare(store, expected).discard()
    assert caplog.text.count("no child process") == 2


def test_a_child_verifies_a_new_state_and_reports_its_progress(store: StateStore) -> None:
    builder, before = store.build(), children()
    builder.feed(by_thread(store))
    reports = []
    prepared = builder.finish(Work(report=lambda *sizes: reports.append((*sizes, len(children() - before)))))
    with prepared.opened.read() as tables:
        assert {table: dict(tables.scan(table)) for table in Table} == rows_in(store)
    prepared.discard()
    done, totals, running = zip(*reports, strict=True)
    assert (list(done), done[-1], set(running)) == (sorted(done), totals[0], {1})
    assert len(set(done)) > 10


@pytest.mark.parametrize(
    ("table", "change", "message"),
    [
        (Table.CHANGES, lambda row: row[:-1] + bytes((row[-1] ^ 1,)), "of table CHANGES is damaged"),
        (Table.CHANGES, None, "no change was found"),
        (Table.INDEX, None, "keys have vanished"),
    ],
)
def test_a_child_refuses_a_damaged_state(store: StateStore, table: Table, change, message: str) -> None:
    key, row = list(rows_in(store)[table].items())[500]
    with store.write() as tables:
        tables.put(table, key, change(row)) if change else tables.delete(table, key)
    with pytest.raises(DataLossError, match=message):
        prepare(store, snapshot_of(store))
    assert names(store) == {"CURRENT", "state-1"}


def test_a_damaged_page_makes_no_snapshot(store: StateStore) -> None:
    file = store.path / "data.mdb"
    page = file.read_bytes().index(next(iter(rows_in(store)[Table.CHANGES].values()))) // 4096
    with file.open("r+b") as opened:
        os.pwrite(opened.fileno(), bytes(4096), page * 4096)
    with pytest.raises(DataLossError, match=f"page {page} is not what its tree says"):
        encoded(store)


def test_bytes_in_free_pages_do_not_travel(store: StateStore) -> None:
    secret = os.urandom(300)
    with store.write() as tables:
        tables.put(Table.CHANGES, b"\0", secret)
    with store.write() as tables:
        tables.delete(Table.CHANGES, b"\0")
    assert secret in (store.path / "data.mdb").read_bytes()
    snapshot = encoded(store)
    assert secret not in snapshot
    assert snapshot == by_thread(store)


@pytest.mark.parametrize(
    ("signal_number", "error", "message"),
    [(signal.SIGKILL, StorageError, "killed by signal 9"), (signal.SIGSTOP, ClosedError, "given up")],
)
def test_a_child_that_dies_or_hangs_fails_only_the_snapshot(
    store: StateStore, signal_number: int, error: type[Exception], message: str
) -> None:
    before, pauses = children(), []

    def report(*_: int) -> None:
        (child,) = children() - before
        os.kill(child, signal_number)
        pauses.append(0)

    def pause() -> None:
        if pauses and signal_number == signal.SIGSTOP:
            pauses.append(0)
            if len(pauses) > 3:
                raise ClosedError("given up")

    with store.read() as tables, pytest.raises(error, match=message):
        write_snapshot(tables, describe(tables, read_meta(tables)), store.path / "file", Work(pause, report))
    assert not (store.path / "file").exists()
    assert unnamed_files(store.path.parent) == []


def test_a_child_that_hangs_at_its_start_can_be_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    def give_up() -> None:
        raise ClosedError("given up")

    monkeypatch.setattr(child_steps, "_PROGRAM", "import time; time.sleep(10)")
    buffered_rows = bytes(1 << 20)  # more than a socket takes
    with pytest.raises(ClosedError), child_steps.in_child(iter, buffered_rows, fds=[], waiting=give_up):
        pass


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["power cut", "full disk"])
@pytest.mark.parametrize("step", ["copying", "encoding", "verifying"])
def test_a_real_disk_that_fails_during_a_rewrite_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, fault: str
) -> None:
    monkeypatch.setattr(whole_state, "COPY_PIECE_BYTES", 64 << 10)
    with small_disk(tmp_path, 32 << 20, journal=True) as disk:
        store = new_state(disk.path / "node", [])
        write(store, [(b"key-%05d" % n, os.urandom(1_000)) for n in range(500)])
        store.checkpoint(1)
        expected, before, struck = rows_in(store), children(), []

        def pause() -> None:
            has_copy, has_child = unnamed_files(disk.path), children() - before
            now = "verifying" if not has_copy else "encoding" if has_child else "copying"
            if now == step and not struck:
                struck.append(disk.cut_power() if fault == "power cut" else disk.fill())

        builder = store.build()
        with suppress(StorageError):  # but no DataLossError: nothing is damaged
            with store.read() as tables:
                feed_state(tables, describe(tables, read_meta(tables)), builder.feed, Work(pause))
            builder.finish(Work(pause)).discard()
        with suppress(StorageError):
            builder.discard()
        assert (len(struck), unnamed_files(disk.path)) == (1, [])
        store.close(clean=False)
        disk.restore_power()
        disk.free()
        store = StateStore.open(disk.path / "node")
        assert (rows_in(store), names(store)) == (expected, {"CURRENT", "state-1"})
        store.close(clean=False)


def test_a_child_ends_when_its_parent_is_killed_also_if_that_has_forked() -> None:
    program = """
import itertools, os, sys
from raftstate.server.storage.child_steps import in_child
with in_child(itertools.count, fds=[], waiting=lambda: None) as items:
    next(items)
    child = open(f"/proc/self/task/{os.getpid()}/children").read()
    if os.fork():
        print(child, flush=True)
    sys.stdin.read()
    os._exit(0)
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        child = int(parent.stdout.readline())
        assert is_running(child)
        parent.kill()
        until(lambda: not is_running(child))


ODD_PROGRAM = """
import os, resource, signal, sys, tempfile
from raftstate.server.storage.child_steps import NoChildError, in_child
from raftstate.errors import StorageError

def first_item(steps=iter, argument="a", fds=(), before=lambda: None):
    try:
        with in_child(steps, argument, fds=fds, waiting=lambda: None) as items:
            before()
            return next(items)
    except (NoChildError, StorageError) as error:
        return type(error).__name__
"""
ODD_CASES = {
    "default SIGPIPE": """
def kill():
    child = int(open(f"/proc/self/task/{os.getpid()}/children").read())
    os.kill(child, signal.SIGKILL)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
assert first_item(before=kill) == "StorageError"
""",
    "SIGCHLD ignored": """
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
assert first_item() == "a"
""",
    "no descriptor left": """
resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
assert first_item() == "NoChildError"
""",
    "closed standard input": """
os.close(0)
file = os.open(sys.executable, os.O_RDONLY)
assert first_item(os.fstat, file, [file]) in (os.fstat(file).st_mode, "NoChildError")
""",
    "a module in the new working directory": """
os.chdir(sys.argv[1])
with open("socket.py", "w") as file:
    file.write("raise SystemExit('a stranger was imported')")
assert first_item() == "a"
""",
}


@pytest.mark.parametrize("case", ODD_CASES)
def test_an_odd_program_gets_a_working_child_or_none(case: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", ODD_PROGRAM + ODD_CASES[case], str(tmp_path)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
