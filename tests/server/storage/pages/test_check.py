"""A lone node does not start if the walk finds damage. So the walk must accept all that LMDB writes."""

from __future__ import annotations

import random
from pathlib import Path

import lmdb
import pytest

from raftstate.errors import DataLossError
from raftstate.server.storage.pages.check import check_pages
from raftstate.server.storage.pages.layout import HEADER
from raftstate.server.storage.pages.meta_page import LMDB_VERSION, read_meta_pages
from raftstate.server.storage.pages.tables import PageTree, mapped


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


@pytest.mark.parametrize("step", [-2, 2, 128])
def test_a_branch_whose_free_space_ends_elsewhere_is_damaged(tmp_path: Path, step: int) -> None:
    """LMDB would write its next node over another, and abort the process when it reads that."""
    file = tmp_path / "data.mdb"
    with lmdb.open(str(tmp_path), 1 << 30, lib_version=LMDB_VERSION) as environment:
        for _ in range(2):
            with environment.begin(write=True) as transaction:
                for number in range(100):
                    transaction.put(b"%03d" % number, bytes(1_000))
    meta = max(read_meta_pages(file), key=lambda page: page.transaction_id)
    content, at = bytearray(file.read_bytes()), meta.main.root * meta.page_bytes
    *head, upper = HEADER.unpack_from(content, at)
    HEADER.pack_into(content, at, *head, upper + step)
    file.write_bytes(content)
    with pytest.raises(DataLossError, match="its space ends at"):
        check_pages(file, meta)
    with mapped(file) as pages, pytest.raises(DataLossError, match="is not what its tree says"):
        PageTree(pages, meta.page_bytes, meta.main).check_headers()
