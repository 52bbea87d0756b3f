"""Folders for backups: errors of disks, two writers at once, and the owner of the files."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftstate.admin.backup import locations
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import NoRoomError
from raftstate.admin.backup.opening import open_location
from raftstate.errors import StorageError


def test_a_folder_that_cant_be_listed_raises_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = open_location(str(tmp_path))
    files.write("a/part", b"")
    scandir = os.scandir

    def fail_below(path: str | Path) -> Iterator[os.DirEntry[str]]:
        if Path(path) != tmp_path:
            raise OSError(errno.EIO, "Input/output error", str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", fail_below)
    with pytest.raises(StorageError, match=r"can't list .*/a: Input/output error"):
        files.list()


def test_a_full_disk_raises_no_room_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(locations, "sync_file", fail)
    with pytest.raises(NoRoomError, match=r"can't write .*a/part: No space left on device"):
        open_location(str(tmp_path)).write("a/part", b"")
    assert not list(tmp_path.glob("*/*"))


def test_the_lost_and_found_folder_of_a_disk_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lost+found").mkdir()
    scandir = os.scandir

    def refuse(path: str | Path) -> Iterator[os.DirEntry[str]]:
        if Path(path).name == "lost+found":
            raise PermissionError(errno.EACCES, "Permission denied")
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)
    Catalog(open_location(str(tmp_path))).claim(7)


def test_only_one_of_two_processes_creates_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (open_location(str(tmp_path)) for _ in range(2))
    link, made = os.link, []

    def interrupt(fresh: Path, target: Path) -> None:
        link(fresh, target)
        monkeypatch.setattr(os, "link", link)
        made.append(second.create("a", b"second"))

    monkeypatch.setattr(os, "link", interrupt)
    assert first.create("a", b"first")
    assert made == [False]
    assert first.read("a") == b"first"


@pytest.mark.skipif(not os.path.isdir("/dev/shm"), reason="only Linux has a second disk for everybody")
def test_an_unmounted_disk_is_noticed(tmp_path: Path) -> None:
    with TemporaryDirectory(dir="/dev/shm") as mounted:
        if os.stat(mounted).st_dev == tmp_path.stat().st_dev:
            pytest.skip("both folders are on one disk")
        location, left = tmp_path / "location", tmp_path / "left"
        left.mkdir()
        location.symlink_to(mounted)
        files = open_location(str(location))
        files.write("a", b"")
        location.unlink()
        location.symlink_to(left)
        with pytest.raises(StorageError, match="on another disk than before"):
            files.write("b", b"")


@pytest.mark.root
def test_files_that_root_writes_belong_to_the_owner_of_the_folder(tmp_path: Path) -> None:
    location = tmp_path / "location"
    location.mkdir()
    os.chown(location, 1_234, 1_234)
    open_location(str(location)).write("a/part", b"")
    assert [path.stat().st_uid for path in (location / "a", location / "a" / "part")] == [1_234, 1_234]


@pytest.mark.parametrize(("content", "sizes"), [(b"", [0]), (b"1234", [4]), (b"123456789", [4, 8, 9])])
def test_a_large_file_is_synced_in_pieces(
    content: bytes, sizes: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(locations, "_PIECE_BYTES", 4)
    monkeypatch.setattr(locations, "sync_file", lambda fd: synced.append(os.fstat(fd).st_size))
    open_location(str(tmp_path)).write("part", content)
    assert (synced, (tmp_path / "part").read_bytes()) == (sizes, content)
