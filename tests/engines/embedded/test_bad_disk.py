"""A node whose disk fails a write restarts by itself, with files that it can trust."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lmdb
import pytest

import raftstate
from raftstate.config.folder import settings_alone
from raftstate.config.settings import NodeSettings
from raftstate.errors import RaftstateError, StorageError
from raftstate.server.app import RESTART_S_MAX, Restarts
from raftstate.server.storage import directory
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.state import checkpoint, start


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"embedded:{tmp_path / 'store'}"


def eio() -> lmdb.Error:
    error = lmdb.Error("mdb_txn_commit: Input/output error")
    error.code = errno.EIO  # type: ignore[attr-defined]
    return error


def no_file(path: Path, *arguments: object) -> None:
    raise OSError(errno.EIO, "Input/output error")


def retried(call: Callable[[], Any]) -> Any:
    """Repeat a call until the node is back."""
    for _ in range(100):
        try:
            return call()
        except raftstate.IndefiniteError:
            continue
    raise AssertionError("the node did not come back")


def data_file(tmp_path: Path) -> Path:
    return tmp_path / "store" / "data" / "log" / "data.mdb"


@pytest.mark.gate
@pytest.mark.case(53)
@pytest.mark.parametrize("marked", [True, False], ids=["marker written", "marker lost"])
def test_after_a_failed_commit_of_the_log_the_node_continues_in_a_copy(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, marked: bool
) -> None:
    commit, failing = LogStore._commit, [False]

    def fail_once(store: LogStore, txn: lmdb.Transaction[memoryview]) -> None:
        if failing[0]:
            failing[0] = False
            txn.abort()
            raise eio()
        commit(store, txn)

    monkeypatch.setattr(LogStore, "_commit", fail_once)
    if not marked:
        write = directory.durable_write

        def no_marker(path: Path, content: bytes) -> None:
            if path.name == "eio":
                raise StorageError("can't write it", detail={"errno": errno.EIO})
            write(path, content)

        monkeypatch.setattr(directory, "durable_write", no_marker)
    with raftstate.connect(url, timeout=20) as store:
        store.put("before", b"1")
        monkeypatch.setattr(Path, "touch", no_file)
        inode = data_file(tmp_path).stat().st_ino
        failing[0] = True
        with contextlib.suppress(RaftstateError):
            store.put("during", b"1", timeout=1)  # may last until the node is back
        assert failing == [False]
        retried(lambda: store.put("after", b"1"))
        assert store.get("before") is not None
        assert data_file(tmp_path).stat().st_ino != inode
    assert not (tmp_path / "store" / "data" / "eio").exists()


@pytest.mark.gate
@pytest.mark.case(53)
@pytest.mark.case(54)
@pytest.mark.parametrize("marked", [True, False], ids=["marker written", "marker lost"])
def test_after_a_failed_sync_of_the_state_the_node_continues_in_the_next_generation(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, marked: bool
) -> None:
    sync, write = checkpoint.sync_data, checkpoint.durable_write
    failing = [False]

    def fail_once(environment: lmdb.Environment) -> None:
        if failing[0]:
            failing[0] = False
            raise eio()
        sync(environment)

    def write_but_no_marker(path: Path, content: bytes) -> None:
        if path.name == "eio" and not marked:
            raise StorageError("can't write it", detail={"errno": errno.EIO})
        write(path, content)

    monkeypatch.setattr(checkpoint, "sync_data", fail_once)
    monkeypatch.setattr(checkpoint, "durable_write", write_but_no_marker)
    with raftstate.connect(url, timeout=20) as store:
        store.put("before", b"1")
        monkeypatch.setattr(Path, "touch", no_file)
        failing[0] = True
        number = 0
        while not (tmp_path / "store" / "data" / "state-2").exists():
            number += 1
            retried(lambda number=number: store.put(f"{number}", b"1"))  # type: ignore[misc]
        retried(lambda: store.put("after", b"1"))
        assert store.get("before") is not None
        assert all(store.get(f"{each}") is not None for each in range(1, number + 1))
    assert (tmp_path / "store" / "data" / "CURRENT").read_text() == "state-2\n"


@pytest.fixture
def settings(tmp_path: Path) -> NodeSettings:
    settings = settings_alone(tmp_path / "store", {})
    settings.data_path.mkdir(parents=True, exist_ok=True)
    return settings


def full() -> StorageError:
    return StorageError("the disk is full", detail={"errno": errno.ENOSPC})


def test_a_failed_first_start_is_reported_unless_a_repair_waits_for_disk_space(
    settings: NodeSettings,
) -> None:
    assert not Restarts(settings).should_restart(full())
    directory.mark_eio(settings.data_path, "failed")
    assert Restarts(settings).should_restart(full())
    for distrusted in ({}, {"distrust": "log"}):
        gone = StorageError("gone", detail={"errno": errno.EIO} | distrusted)
        assert not Restarts(settings).should_restart(gone)
    # If a start finds damage, the next one repairs it, or finds that the data are lost.
    assert Restarts(settings).should_restart(StorageError("damaged", detail={"errno": 0, "distrust": "log"}))


async def test_the_pauses_between_restarts_grow_until_a_start_works(settings: NodeSettings) -> None:
    restarts = Restarts(settings)
    restarts.started()
    waits = []
    for _ in range(9):
        assert restarts.should_restart(full())
        waits.append(restarts._pause_s)
        stop = asyncio.Event()
        stop.set()
        await restarts.wait(stop)
    assert waits == sorted(waits)
    assert (waits[0], waits[-1]) == (0.2, RESTART_S_MAX)
    restarts.started()
    assert restarts._pause_s == waits[0]


def test_files_that_must_be_copied_are_remembered_until_a_start_works(settings: NodeSettings) -> None:
    restarts = Restarts(settings)
    restarts.started()
    failure = StorageError("failed", detail={"errno": errno.EIO, "distrust": "log"})
    assert restarts.should_restart(failure)
    assert restarts.should_restart(full())
    assert restarts.distrust == {"log"}
    restarts.started()
    assert restarts.distrust == set()


@pytest.mark.gate
def test_a_truncated_state_is_an_error_and_does_not_kill_the_process(tmp_path: Path) -> None:
    folder = tmp_path / "node"
    with raftstate.connect(f"embedded:{folder}") as client:
        for number in range(300):
            client.put(f"key{number}", bytes(5_000))
    [file] = folder.glob("data/state-*/data.mdb")
    os.truncate(file, file.stat().st_size // 2)
    # This runs in a process of its own, because a read beyond the end of a mapped file raises SIGBUS. If the
    # opening does not notice that the file is too short, a read does.
    script = f"""import raftstate
with raftstate.connect({f"embedded:{folder}"!r}) as client:
    print(sum(1 for pair in client.scan(prefix="key")))"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (1, "")
    assert "DataLossError" in ended.stderr


def fail_sync_of(part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the next sync of the log or the state, and all syncs of markers."""
    write = directory.durable_write

    def no_marker(path: Path, content: bytes) -> None:
        if path.name == "eio":
            raise StorageError("can't write it", detail={"errno": errno.EIO})
        write(path, content)

    owner, name = (LogStore, "_commit") if part == "log" else (checkpoint, "sync_data")
    working = getattr(owner, name)

    def fail_once(*arguments: Any) -> None:
        if part == "log":
            arguments[1].abort()
        monkeypatch.setattr(owner, name, working)
        raise eio()

    for module in (directory, checkpoint, start):
        monkeypatch.setattr(module, "durable_write", no_marker)
    monkeypatch.setattr(owner, name, fail_once)


@pytest.mark.gate
@pytest.mark.parametrize("part", ["log", pytest.param("state", marks=pytest.mark.gate)])
@pytest.mark.parametrize("makes_files", [True, False], ids=["no syncs", "no new files"])
def test_no_other_host_goes_on_with_a_file_whose_sync_has_failed(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str, makes_files: bool
) -> None:
    data, pauses = tmp_path / "store" / "data", threading.Event()

    async def pause(restarts: Restarts, stop: asyncio.Event) -> None:
        pauses.set()
        await stop.wait()

    def is_marked() -> bool:
        return (data / ("eio" if part == "log" else "state-1/eio")).exists()

    with raftstate.connect(url, timeout=60) as store:
        store.put("before", b"1")
        monkeypatch.setattr(Restarts, "wait", pause)
        if not makes_files:
            monkeypatch.setattr(Path, "touch", no_file)
        fail_sync_of(part, monkeypatch)
        while not pauses.is_set():
            with contextlib.suppress(RaftstateError):
                store.put("during", b"1", timeout=0.1)
        if makes_files:
            assert is_marked()  # even if this process is killed now
        else:
            with pytest.raises(raftstate.FailedPreconditionError, match="in use"):
                directory.DataDirectory.open(data).close()
        monkeypatch.undo()
    assert is_marked()
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("before") is not None
