"""Writes the sample of a new version of SQLite's tables: `python -m tests.compat.make_sqlite`.

Never replace a released one.
"""

from __future__ import annotations

import lzma
import tempfile
from pathlib import Path

import raftstate
from raftstate.engines.sqlite.schema import VERSION
from tests.support.sqlite_file import sql

LEASE = (1 << 64) - 2


def sample(version: int) -> Path:
    return Path(__file__).with_name("sqlite") / f"version-{version}.db.xz"


def fill(path: Path) -> None:
    with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
        store.put("a", b"1")
        store.put("erased", b"secret")
        store.lease(86_400, id=LEASE).grant()
        store.put("a", b"2" * 9_000, lease=LEASE)
        store.erase("erased", keep_other_history=True)
        store.workflow("w").checkpoint({"step": 1})
        store.queue("q").add("data", id="job")
    sql(path, "update meta set boot = 0, retention_s = 1 << 40")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, sample(VERSION).open("xb") as file:
        fill(Path(folder, "state.db"))
        file.write(lzma.compress(Path(folder, "state.db").read_bytes()))
