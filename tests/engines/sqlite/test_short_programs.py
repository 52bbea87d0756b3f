"""A file stays small although each program writes once, and ends as soon as it has its answer."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

import pytest

import raftstate
from raftstate.engines.sqlite import cleanup
from raftstate.engines.sqlite.writer import Writer

pytestmark = pytest.mark.sqlite


@pytest.fixture(autouse=True)
def _nothing_happens_after_an_answer(monkeypatch):
    monkeypatch.setattr(Writer, "_run_cleanup", lambda _: None)


def put_once(url, value):
    with raftstate.connect(url, timeout=60) as store:
        store.put("k", value)


@pytest.mark.gate
@pytest.mark.usefixtures("_quick_upkeep")
def test_old_history_is_deleted(url, path):
    put_once(url, b"value")
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("update meta set retention_s = 0")
        for _ in range(20):
            put_once(url, b"value")
        assert db.execute("select count(*) from log").fetchall() == [(1,)]


def test_a_long_wal_is_truncated(url, path, monkeypatch):
    monkeypatch.setattr(cleanup, "LONG_WAL_BYTES", 90_000)
    put_once(url, b"")
    with closing(sqlite3.connect(path)) as other:  # the last program that closes would delete the WAL
        other.execute("select * from meta").fetchall()
        put_once(url, os.urandom(100_000))
        assert os.path.getsize(f"{path}-wal") == 0
