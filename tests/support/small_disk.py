"""Small real disks for tests: an ext4 file system in a file, mounted during a test.

This needs root and a loop device. Without them the test is skipped, but in CI it fails.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2
"""From the kernel's ext4.h (EXT4_GOING_FLAGS_NOLOGFLUSH): the part of the journal that is in memory is
lost."""


class SmallDisk:
    """A mounted file system that tests can fill up, and whose power they can cut."""

    def __init__(self, path: Path, image: Path) -> None:
        self.path = path
        self._image = image
        self._ballast = path / "ballast"

    def free_bytes(self) -> int:
        """Return the space that every user may still use."""
        system = os.statvfs(self.path)
        return system.f_bavail * system.f_frsize

    def fill(self, but_bytes: int = 0) -> None:
        """Fill the disk up to `but_bytes` free bytes. What an earlier call filled stays filled."""
        taken = self._ballast.stat().st_blocks * 512 if self._ballast.exists() else 0
        with open(self._ballast, "ab") as file:
            # The file system needs some space for the growing file itself, so not all free space can be
            # taken.
            wanted = self.free_bytes() - but_bytes
            while wanted > 0:
                try:
                    os.posix_fallocate(file.fileno(), 0, taken + wanted)
                except OSError:
                    # Others may have taken space meanwhile.
                    got = self._ballast.stat().st_blocks * 512 - taken
                    wanted = min(wanted - 4096, got + self.free_bytes())
                else:
                    return

    def free(self, but_bytes: int = 0) -> None:
        """Free the space that `fill` took, except for `but_bytes`."""
        if but_bytes:
            os.truncate(self._ballast, but_bytes)
        else:
            self._ballast.unlink(missing_ok=True)

    def cut_power(self) -> None:
        """Lose everything that is not synced, as in a power cut. From now on all writes fail. Close all open
        files before `restore_power`."""
        folder = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(folder, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(folder)

    def restore_power(self) -> None:
        """Mount the disk again with the data that it kept. No file on it may be open."""
        _run("umount", str(self.path))
        _run("mount", "-o", "loop", str(self._image), str(self.path))


@contextmanager
def small_disk(folder: Path, size_bytes: int, *, journal: bool = False) -> Iterator[SmallDisk]:
    """Create a disk of `size_bytes` in a folder, mount it, and unmount it at the end.

    If a file on it is still open at the end, the disk disappears when that file is closed. `journal`: create
    a journal, which keeps the file system intact in a power cut.
    """
    image, mount = folder / "disk.img", folder / "disk"
    mount.mkdir(parents=True)
    with open(image, "wb") as file:
        file.truncate(size_bytes)
    # Reserve no blocks for root. The tests run as root, and the disk must be full for them, too.
    feature = "has_journal" if journal else "^has_journal"
    _run("mkfs.ext4", "-q", "-F", "-m", "0", "-O", feature, str(image))
    try:
        _run("mount", "-o", "loop", str(image), str(mount))
    except subprocess.CalledProcessError as error:
        if "CI" in os.environ:
            raise
        pytest.skip(f"no loop device can be mounted here: {error.stderr.strip()}")
    try:
        yield SmallDisk(mount, image)
    finally:
        subprocess.run(["umount", "--lazy", str(mount)], check=True)


def _run(*command: str) -> None:
    if not any((Path(folder) / command[0]).exists() for folder in _PATHS):
        if "CI" in os.environ:
            raise FileNotFoundError(command[0])
        pytest.skip(f"{command[0]} is not installed")
    subprocess.run(command, check=True, capture_output=True, text=True, env={"PATH": ":".join(_PATHS)})


_PATHS = [*os.environ.get("PATH", "").split(":"), "/usr/sbin", "/sbin"]
