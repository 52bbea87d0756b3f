"""A lone node does not start if the walk finds damage. So the walk must accept all that LMDB writes."""

from __future__ import annotations

import random
from pathlib import Path

import lmdb

from raftstate.server.storage.pages.check import check_pages
from raftstate.server.storage.pages.meta_page import LMDB_VERSION, read_meta_pages


def test_values_that_grow_shrink_and_go_within_a_transaction_are_no_damage(tmp_path: Path) -> None:
    rng, file = random.Random(1), tmp_path / "data.mdb"
    with lmdb.open(str(tmp_path), 1 << 30, max_dbs=1, sync=False, lib_version=LMDB_VERSION) as environment:
        table = environment.open_db(b"1")
        for _ in range(30):
            with environment.begin(table, write=True) as transaction:
                deletes = rng.random()
                for _ in range(rng.choice([1, 10, 400])):
                    key = b"%03d" % rng.randrange(200) * rng.choice([1, 150])
                    if rng.random() < deletes:
                        transaction.delete(key)
                    else:
                        transaction.put(key, bytes(rng.choice([0, 51, 1_500, 3_000, 40_000])))
            check_pages(file, max(read_meta_pages(file), key=lambda page: page.transaction_id), named=True)
