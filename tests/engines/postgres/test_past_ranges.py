"""A page of the past is right, and its cost does not grow with the changes since."""

from __future__ import annotations

import json
import random

import pytest

import raftstate
from tests.support.postgres_server import ON_POSTGRES, PostgresServer

psycopg = pytest.importorskip("psycopg")
pytestmark = ON_POSTGRES


def test_scans_of_the_past_show_each_state_whatever_has_changed_since(store: raftstate.Client) -> None:
    draw, state, states = random.Random(1), {}, {}
    for turn in range(12):
        prefix = b"%d" % draw.randrange(3)
        if turn % 4 == 3:
            store.delete(prefix, prefix=True)
            state = {key: value for key, value in state.items() if not key.startswith(prefix)}
        puts = [(prefix + b"%03d" % draw.randrange(300), b"%d" % turn) for _ in range(draw.choice((5, 400)))]
        store.put_many(dict(puts).items())
        store.put_many((b"1150", b"hot") for _ in range(100))
        state |= dict(puts) | {b"1150": b"hot"}
        states[store.put("z", b"").revision] = sorted(state.items())
    for revision, pairs in states.items():
        found = store.scan(b"0", b"3", revision=revision, page_size=draw.choice((7, 50, 1_000)))
        assert [(each.key, each.value) for each in found] == pairs


@pytest.mark.parametrize("change", ["deleted", "overwritten", "others deleted"])
def test_a_page_of_the_past_reads_few_rows(
    postgres: PostgresServer, schema: str, store: raftstate.Client, change: str
) -> None:
    keys = [b"%b%04d" % (prefix, number) for prefix in (b"a", b"b") for number in range(3_000)]
    store.put_many((key, b"") for key in keys)
    revision = store.put("z", b"").revision
    if change == "overwritten":
        store.put_many((key, b"new") for key in keys)
    else:
        store.delete("a" if change == "deleted" else "b", prefix=True)
    read = {"kind": "range", "key": "a", "range_end": "b", "row_limit": 10, "skip_count": True}
    request = json.dumps({"seen": {"revision": 0}, "reads": [read | {"revision": revision}]})
    with psycopg.connect(postgres.database_url) as connection:
        [(reply,)] = connection.execute(f"select reply from {schema}.read(%s)", [request])
        [(rows,)] = connection.execute(
            "select sum(idx_tup_fetch + seq_tup_read) from pg_stat_xact_user_tables where schemaname = %s",
            [schema],
        )
    assert len(reply["results"][0]["ids"]) == 10
    assert rows < 1_500
