"""A SQLite file of each version of the tables opens whole. `make_sqlite` writes these samples."""

from __future__ import annotations

import lzma
from pathlib import Path

import pytest

import raftstate
from raftstate import KeyValue
from raftstate.admin.doctor.sqlite import diagnose
from raftstate.engines.sqlite.schema import VERSION
from tests.compat.make_sqlite import LEASE, fill, sample
from tests.support.sqlite_file import sql

pytestmark = pytest.mark.sqlite

TABLES = "select name, sql from sqlite_master order by name"


@pytest.mark.parametrize("version", range(1, VERSION + 1))
def test_a_sample_opens_whole_and_has_todays_tables(version: int, tmp_path: Path) -> None:
    old, new = tmp_path / "old.db", tmp_path / "new.db"
    old.write_bytes(lzma.decompress(sample(version).read_bytes()))
    with raftstate.connect(f"sqlite:///{old}", timeout=60) as store:
        assert store.get("a") == KeyValue(b"a", b"2" * 9_000, 2, 4, 2, LEASE)
        assert store.range(revision=3).kvs == (KeyValue(b"a", b"1", 2, 2, 1),)
        assert [(each.id, each.key_count) for each in store.leases()] == [(LEASE, 1)]
        assert store.workflow("w").restore().state == {"step": 1}
        with store.queue("q").worker(lambda job: job.data):
            assert store.queue("q").job("job").result(timeout=60) == "data"
    assert diagnose(str(old), verifies=True)[0].verdict == "ok"
    fill(new)
    assert sql(old, TABLES) == sql(new, TABLES), "changed tables need a new version, and an upgrade"
