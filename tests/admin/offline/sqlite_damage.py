"""Damages the rows and pages of a store's SQLite file."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

from raftstate.models.base.tuples import pack
from tests.admin.offline.damages import BLOCK


def sql(file, query, *values):
    with closing(sqlite3.connect(file)) as db, db:
        return db.execute(query, values).fetchall()


def damage_rows(file, *names):
    prefix = pack(names)
    assert sql(
        file, "update log set value = x'ff' where key >= ? and key < ? returning 1", prefix, prefix + b"\xff"
    )


def zero_root(file, table):
    [(page,)] = sql(file, "select rootpage from sqlite_master where name = ?", table)
    with file.open("r+b") as opened_file:
        os.pwrite(opened_file.fileno(), bytes(BLOCK), (page - 1) * BLOCK)
