"""Files join the list by owners. Until they have, a search by owner reads all files."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.export.files import FileLine
from raftstate.admin.export.lines import Wanted
from raftstate.models.base.chunks import CHUNK_BYTES
from raftstate.models.base.index import trust
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.files.files import FileInfo, Files

pytestmark = pytest.mark.in_clear

LIST = pack(("file", "owner"))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Any]:
    with raftstate.connect(f"sqlite:///{tmp_path}/store.db") as client:
        for name, owner in {"b": "ann", "a/1": "ann", "a/2": "bob", "c": None}.items():
            write(client, name, owner)
        yield client


def write(store: Any, name: str, owner: str | None) -> None:
    with store.file(name, "w", owner=owner) as file:
        file.write(name)


def names(store: Any, *prefix: str, **filters: Any) -> list[str]:
    return [each.name for each in store.files(*prefix, **filters)]


def listed(store: Any) -> list[tuple[Any, ...]]:
    return [unpack(row.key)[2::2] for row in store.scan(prefix=LIST)]


def swap_past_the_list(store: Any) -> None:
    """Delete one of Ann's files and add another, as 0.8.0 does. The list keeps its length."""
    rows = [*store.scan(prefix=LIST)]
    store.delete_file("b")
    write(store, "d", "ann")
    store.delete(LIST, prefix=True)
    for row in rows:
        store.put(row.key, b"")


def test_a_search_by_owner_reads_no_other_files(store: Any) -> None:
    for name in ("a/2", "c"):
        store.put(Files(store._async, None).key(name), b"reading this raises DataLossError")
    assert names(store, owner="ann") == ["a/1", "b"]
    assert names(store, "a/", owner="ann") == ["a/1"]
    assert sorted(names(store, owner="ann", newest_first=True)) == ["a/1", "b"]


def test_unlisted_files_are_found_before_and_after_upkeep(
    store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust, "TRUST_S", 0)
    whole = listed(store)
    store.delete(LIST, prefix=True)
    assert names(store, owner="ann") == ["a/1", "b"]
    store.upkeep()
    assert listed(store) == whole == [(None, "c"), ("ann", "a/1"), ("ann", "b"), ("bob", "a/2")]


def test_upkeep_mends_a_list_of_the_right_length_beside_a_damaged_file(store: Any) -> None:
    swap_past_the_list(store)
    store.put(Files(store._async, None).key("a/2"), b"damaged")
    store.upkeep()
    assert listed(store) == [(None, "c"), ("ann", "a/1"), ("ann", "d"), ("bob", "a/2")]


def test_an_export_and_a_forget_miss_no_unlisted_file(store: Any) -> None:
    async def exported() -> list[str]:
        lines = FileLine.export(store._async, Wanted(owner="ann"))
        return [line.name async for line in lines if isinstance(line, FileLine)]

    swap_past_the_list(store)
    assert store._run(exported()) == ["a/1", "d"]
    store.forget("ann", plain=True)
    assert names(store) == ["a/2", "c"]
    assert listed(store) == [(None, "c"), ("bob", "a/2")]


def test_a_forget_leaves_a_later_file_in_the_list(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    find = Files.listed

    async def find_and_write(self: Files, prefix: str, **options: Any) -> AsyncIterator[FileInfo]:
        monkeypatch.setattr(Files, "listed", find)
        async for each in find(self, prefix, **options):
            yield each
        async with store._async.file("late", "w", owner="eve"):
            pass

    assert names(store, owner="eve") == []
    monkeypatch.setattr(Files, "listed", find_and_write)
    store.forget("eve", plain=True)
    assert names(store, owner="eve") == ["late"]


@pytest.mark.parametrize("name", ["\0" * 70, "\0" * 150], ids=["whole", "hashed"])
def test_the_longest_names_fit_into_the_list(store: Any, name: str) -> None:
    owner = "\0" * 100
    write(store, name, owner)
    store.delete(LIST, prefix=True)
    store.upkeep()
    assert (names(store, owner=owner), len(listed(store))) == ([name], 5)
    store.delete(Files(store._async, None).key(name))
    store.forget(owner, plain=True)
    assert len(listed(store)) == 4


@pytest.mark.parametrize("mode", ["ab", "wb"])
def test_a_file_that_is_deleted_under_its_writer_is_listed_for_the_owner_that_it_keeps(
    tmp_path: Path, mode: str
) -> None:
    keys = raftstate.Keyring(lambda _: bytes(range(32)), "test")
    with raftstate.connect(f"sqlite:///{tmp_path}/store.db", keys=keys) as store:
        write(store, "a", "ann")
        with store.file("a", mode) as file:
            file.write(bytes(CHUNK_BYTES + 1))
            store.delete_file("a")
        assert [each.owner for each in store.files()] == ["ann"]
        assert names(store, owner="ann") == ["a"]
