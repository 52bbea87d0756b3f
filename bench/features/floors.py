"""Floors that several groups share. They show what the work costs without any of our guarantees."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Sequence

from bench.features.feature import Call, Peer
from bench.features.stage import Stage


def insert_all(db: sqlite3.Connection, statement: str, rows: Iterable[Sequence[object]]) -> None:
    """Insert rows in one transaction."""
    db.execute("BEGIN")
    db.executemany(statement, rows)
    db.execute("COMMIT")


def _table(stage: Stage) -> sqlite3.Connection:
    db = stage.sqlite()
    db.execute("CREATE TABLE things (id INTEGER PRIMARY KEY, data)")
    rows = ([json.dumps({"text": text})] for text in stage.texts(stage.size))
    insert_all(db, "INSERT INTO things (data) VALUES (?)", rows)
    return db


def newest_rows(count: int) -> Peer:
    """Return the floor of a list: a query reads so many of a table's rows by an index, and decodes them."""

    def prepare(stage: Stage) -> Call:
        db = stage.once(_table)
        query = "SELECT data FROM things ORDER BY id DESC LIMIT ?"
        return Call(lambda: [json.loads(data) for (data,) in db.execute(query, [count])])

    return Peer("floor: SQLite query", prepare)


def _commit(stage: Stage) -> Call:
    db = stage.once(_table)
    [text] = stage.texts(1)
    return Call(lambda: db.execute("INSERT INTO things (data) VALUES (?)", [text]))


ONE_COMMIT = Peer("floor: SQLite commit", _commit)
