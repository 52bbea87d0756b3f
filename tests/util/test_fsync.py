"""Tests that syncing is as safe on macOS as on Linux, although macOS lacks some system calls."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from pathlib import Path

import pytest

from raftstate._util.fsync import sync_content, sync_file
from raftstate.server.storage.files import durable_write
from raftstate.server.storage.reserve import Reserve

F_FULLFSYNC = 51


@pytest.fixture
def full_syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Pretend to be macOS, and record the names of the files that were fully synced."""
    synced: list[str] = []

    def call(descriptor: int, command: int) -> int:
        assert command == F_FULLFSYNC
        synced.append(Path(os.readlink(f"/proc/self/fd/{descriptor}")).name)
        return 0

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", call)
    for name in ("fdatasync", "posix_fallocate", "copy_file_range"):
        monkeypatch.delattr(os, name, raising=False)
    return synced


def test_files_and_their_names_are_fully_synced_on_macos(tmp_path: Path, full_syncs: list[str]) -> None:
    durable_write(tmp_path / "file", b"x")
    assert full_syncs == ["file.new", tmp_path.name]
    with (tmp_path / "file").open("rb") as file:
        sync_content(file.fileno())
    assert full_syncs[2:] == ["file"]


def test_a_file_system_without_full_syncs_is_synced_with_fsync(
    tmp_path: Path, full_syncs: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    number = errno.ENOTSUP

    def fail(*_: object) -> int:
        raise OSError(number, os.strerror(number))

    plain: list[int] = []
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", plain.append)
    sync_file(7)
    assert plain == [7]
    number = errno.EIO
    with pytest.raises(OSError, match="Input/output error"):
        sync_file(7)
    assert plain == [7]


@pytest.mark.usefixtures("full_syncs")
def test_the_disk_reserve_really_occupies_space_on_macos(tmp_path: Path) -> None:
    reserve = Reserve(tmp_path, (3 << 20) + 5)
    assert reserve.make()
    held = (tmp_path / "reserve").stat()
    assert (held.st_size, held.st_blocks * 512 >= held.st_size) == ((3 << 20) + 5, True)
    assert reserve.make()
    assert reserve.release()
