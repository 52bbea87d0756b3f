"""Long keys in data that 0.7.0 has written without knowing them, from a store of 0.8.0.

The folder `long_keys` has both samples. Each has a key of 501 bytes with a lease of 30 years.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftstate import connect
from tests.compat.held import unpack
from tests.compat.releases import FOLDER
from tests.support.commands import Run
from tests.support.long_store import LONG

pytestmark = pytest.mark.in_clear


def test_a_backup_has_long_keys_although_its_format_does_not_say_so(tmp_path: Path, run: Run) -> None:
    backup = unpack(FOLDER / "long_keys/long_backup.tar.xz", tmp_path)
    assert run("restore", backup, tmp_path / "new", "--port", 0).code == 0
    with connect(f"embedded:{tmp_path / 'new'}", timeout=60) as store:
        assert [(pair.key, pair.value) for pair in store.scan(prefix="k/")] == [
            (LONG[:501], b"long"),
            (LONG[:1_000], b"in the changes"),
            (LONG, b"in the full copy"),
        ]


def test_a_long_key_without_its_weight_can_leave_its_lease(tmp_path: Path, run: Run) -> None:
    """From its own backups, 0.7.0 restores keys of up to 511 bytes, at machine version 6."""
    folder = unpack(FOLDER / "long_keys/weightless.tar.xz", tmp_path)
    with connect(f"embedded:{folder}", timeout=60) as store:
        lease = store.get(LONG[:501]).lease
        store.put("short", b"", lease=lease)
        assert store.delete("k/", prefix=True).deleted == 1
        store.lease(id=lease).revoke()
        assert store.get("short") is None
    assert run("check", folder).code == 0
