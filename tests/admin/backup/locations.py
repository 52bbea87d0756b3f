"""Interrupts a backup, and reads what a location with backups holds."""

from __future__ import annotations

import pytest

from raftstate._util.compression import zstd
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import read_segments, select
from raftstate.client import AsyncClient
from raftstate.errors import StorageError
from raftstate.protocol.backup_note import PREFIX
from tests.admin.backup.conftest import take


async def interrupt_backup(client: AsyncClient, files: Files, at: str, **options: bool) -> None:
    """Take a backup that fails when it writes a file whose path contains `at`."""

    def write(path: str, content: bytes) -> None:
        if at in path:
            raise StorageError("cut short")
        files.write(path, content)

    with pytest.MonkeyPatch.context() as patch:
        failing = open_location(files.name)
        patch.setattr(failing, "write", write)
        with pytest.raises(StorageError, match="cut short"):
            await take(client, failing, **options)


def holding(files: Files, wanted: bytes) -> list[str]:
    """Return the files of a location that hold these bytes, as they are or when they are decompressed."""
    found = []
    for path in files.list():
        content = files.read(path)
        if content.startswith(b"\x28\xb5\x2f\xfd"):
            content = zstd.decompress(content)
        if wanted in content:
            found.append(path)
    return found


def saved(files: Files) -> dict[bytes, bytes]:
    """Return the pairs that a restore gives, without those of backups."""
    catalog = Catalog(files)
    last = {each.key: each for segment in read_segments(catalog, select(catalog)) for each in segment.records}
    return {key: each.value for key, each in last.items() if each.version and not key.startswith(PREFIX)}
