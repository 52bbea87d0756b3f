"""Selecting, checking and removing chains. The tests write the chains by hand."""

from __future__ import annotations

import hashlib
import threading
import tracemalloc
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.into.restore_into import restore_into
from raftstate.admin.backup.layout import (
    BackupRecord,
    Chain,
    LocationNote,
    Moment,
    Segment,
    SegmentNote,
    base_name,
    changes_name,
    pack,
    unseal,
)
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import Selection, read_segments, select, verify
from raftstate.errors import DataLossError, OutOfRangeError, StorageError


@pytest.fixture
def catalog(tmp_path: Path) -> Catalog:
    catalog = Catalog(open_location(str(tmp_path / "location")))
    catalog.claim(7)
    return catalog


def stored(
    catalog: Catalog,
    records: list[BackupRecord],
    last: int,
    time_ms: int = 0,
    times: Sequence[Moment] = (),
    at: int = 10,
) -> SegmentNote:
    """Write a part of the chain whose base is revision `at`, and return its entry."""
    file, name = pack(Segment(records, times=list(times))), f"{records[0].key.decode()}-{last}"
    catalog.files.write(f"{at:020}/{name}", file)
    return SegmentNote(
        name=name,
        first=records[0].mod_revision,
        last=last,
        records=len(records),
        bytes=len(file),
        content_bytes=len(records),
        sha256=hashlib.sha256(file).hexdigest(),
        time_ms=time_ms,
    )


def changes(first: int, last: int) -> list[BackupRecord]:
    return [BackupRecord(b"a", b"", first, revision, 1) for revision in range(first, last + 1)]


def test_a_time_selects_the_last_revision_known_to_have_existed_then(
    catalog: Catalog,
) -> None:
    base = stored(catalog, changes(10, 10), 10, 1_000)
    earlier = stored(catalog, changes(11, 20), 20, 2_000, [Moment(20, 2_000)])
    times = [Moment(18, 1_900), Moment(25, 4_000), Moment(30, 5_000)]
    later = stored(catalog, changes(21, 30), 30, 5_000, times)
    catalog.save(
        Chain(
            cluster_id=7,
            writer=1,
            base_revision=10,
            base_time_ms=1_000,
            base=(base,),
            changes=(earlier, later),
        )
    )
    found = {time_ms: select(catalog, time_ms=time_ms).revision for time_ms in (1_999, 3_000, 4_500, 9_000)}
    assert found == {1_999: 10, 3_000: 20, 4_500: 25, 9_000: 30}


def test_a_time_before_the_base_is_refused_even_if_a_clock_was_wrong(catalog: Catalog) -> None:
    base = stored(catalog, changes(10, 10), 10, 9_000)
    later = stored(catalog, changes(11, 20), 20, 3_000, [Moment(8, 1_000), Moment(20, 3_000)])
    catalog.save(
        Chain(cluster_id=7, writer=1, base_revision=10, base_time_ms=9_000, base=(base,), changes=(later,))
    )
    with pytest.raises(OutOfRangeError, match="the oldest backup"):
        select(catalog, time_ms=2_000)


@pytest.fixture
def overlapping(catalog: Catalog) -> tuple[Chain, Chain]:
    """Two chains, with revisions 10 to 30 and 20 to 40. Revision N was made at N * 100 ms."""
    chains = []
    for first, last in ((10, 30), (20, 40)):
        base = stored(catalog, changes(first, first), first, first * 100, at=first)
        times = [Moment(revision, revision * 100) for revision in range(first + 1, last + 1)]
        later = stored(catalog, changes(first + 1, last), last, last * 100, times, at=first)
        chain = Chain(
            cluster_id=7,
            writer=1,
            base_revision=first,
            base_time_ms=first * 100,
            base=(base,),
            changes=(later,),
        )
        catalog.save(chain)
        chains.append(chain)
    return chains[0], chains[1]


@pytest.mark.parametrize("damaged", [0, 1])
@pytest.mark.parametrize("segment", [0, 1])
def test_a_revision_is_restored_from_the_chain_that_is_not_damaged(
    catalog: Catalog, overlapping: tuple[Chain, Chain], damaged: int, segment: int
) -> None:
    chain, whole = overlapping[damaged], overlapping[1 - damaged]
    catalog.files.write(chain.path(chain.segments[segment]), b"damaged")
    assert select(catalog, 25) == Selection(whole, 25)


def test_a_list_whose_parts_were_removed_is_not_restored_from(
    catalog: Catalog, overlapping: tuple[Chain, Chain]
) -> None:
    removed, whole = overlapping
    for segment in removed.segments:
        catalog.files.remove(removed.path(segment))
    assert select(catalog) == Selection(whole, 40)
    assert select(catalog, 25) == Selection(whole, 25)
    assert select(catalog, time_ms=2_550) == Selection(whole, 25, 2_500)


@pytest.mark.parametrize("left", [None, b"damaged"])
def test_backups_can_be_restored_without_backup_json(
    catalog: Catalog, overlapping: tuple[Chain, Chain], left: bytes | None
) -> None:
    catalog.files.remove("backup.json") if left is None else catalog.files.write("backup.json", left)
    assert select(catalog) == Selection(overlapping[1], 40)
    assert catalog.cluster_id() == 7
    chains, (problem,) = verify(catalog)
    assert len(chains) == 2
    assert "backup.json is" in problem
    with pytest.raises(DataLossError, match="can be restored, but new backups need another location"):
        catalog.claim(7)


@pytest.mark.gate
def test_a_flipped_bit_in_a_list_is_reported_as_damage(
    catalog: Catalog, overlapping: tuple[Chain, Chain]
) -> None:
    """Some bits make the file no longer UTF-8, for which msgspec has another error."""
    for path, kind in (("backup.json", LocationNote), (overlapping[0].file("chain"), Chain)):
        whole = catalog.files.read(path)
        assert whole is not None
        for bit in range(len(whole) * 8):
            damaged = bytearray(whole)
            damaged[bit // 8] ^= 1 << bit % 8
            with pytest.raises(DataLossError, match=f"{path} is damaged"):
                unseal(path, bytes(damaged), kind)


def test_verify_names_a_damaged_list_and_reads_the_other_backups(
    catalog: Catalog, overlapping: tuple[Chain, Chain]
) -> None:
    damaged, whole = overlapping
    catalog.files.write(damaged.file("chain"), b"\xff")
    chains, (problem,) = verify(catalog)
    assert chains == [whole]
    assert damaged.file("chain") in problem
    assert f"Move {damaged.folder} away" in problem


@pytest.mark.parametrize(
    ("folder", "names", "verdict"),
    [
        (50, [base_name(0, 1), changes_name(60, 1)], "lost"),
        (30, [base_name(0, 1), changes_name(60, 2)], "lost"),
        (50, [base_name(0, 1)], "doubtful"),  # a copy has just begun
        (50, [changes_name(60, 1)], "doubtful"),  # an unfinished copy is half removed
        (50, [base_name(0, 0), changes_name(60, 0)], "old"),  # a later backup has begun to remove it
        (40, [base_name(0, 1)], "old"),  # a copy has just begun beside a chain that is up to date
        (5, [base_name(0, 1), changes_name(40, 1)], "old"),  # --keep was interrupted
    ],
)
def test_a_folder_without_a_list_is_a_loss_only_if_nothing_else_explains_it(
    catalog: Catalog, overlapping: tuple[Chain, Chain], folder: int, names: list[str], verdict: str
) -> None:
    for name in names:
        catalog.files.write(f"{folder:020}/{name}", b"part")
    warnings: list[str] = []
    chains, problems = verify(catalog, warn=warnings.append)
    assert chains == list(overlapping)
    assert (len(problems), len(warnings)) == (verdict == "lost", verdict == "doubtful")


@pytest.mark.parametrize(("base_keys", "warning_count"), [(2, 0), (1, 1)])
def test_a_begun_copy_may_have_lost_its_list_only_if_it_has_all_keys(
    catalog: Catalog, overlapping: tuple[Chain, Chain], base_keys: int, warning_count: int
) -> None:
    begun = replace(overlapping[1], base_revision=50, changes=(), base_keys=base_keys)
    catalog.files.write(f"{begun.folder}/{base_name(0, 1)}", b"part")
    catalog.save_begun(begun)
    assert select(catalog).revision == 40
    assert len(catalog.doubts) == warning_count


def test_verify_fails_if_there_is_only_an_unfinished_backup(catalog: Catalog) -> None:
    catalog.save_begun(Chain(cluster_id=7, writer=1, base_revision=10, base_time_ms=1_000))
    with pytest.raises(OutOfRangeError, match="finished yet"):
        verify(catalog)


def test_the_files_of_an_old_backup_are_removed_in_parallel(
    catalog: Catalog, overlapping: tuple[Chain, Chain], monkeypatch: pytest.MonkeyPatch
) -> None:
    remove, both = catalog.files.remove, threading.Barrier(2, timeout=30)

    def remove_with_another(path: str) -> None:
        if "/chain" not in path:
            both.wait()
        remove(path)

    monkeypatch.setattr(catalog.files, "remove", remove_with_another)
    assert catalog.prune(1, pytest.fail) == [overlapping[0]]
    assert not catalog.files.list(overlapping[0].folder)


def test_a_location_that_still_lists_a_removed_file_raises_an_error(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain = Chain(cluster_id=7, writer=1, base_revision=10, base_time_ms=1_000)
    monkeypatch.setattr(catalog.files, "list", lambda folder="": [chain.file("chain")])
    with pytest.raises(StorageError, match="its listing is out of date"):
        catalog.chains()


class Counted:
    """A client that only counts the keys that are put."""

    def __init__(self) -> None:
        self.keys = 0

    async def get(self, key: bytes) -> None:
        return None

    async def range(self, *_span: bytes, **_options: object) -> SimpleNamespace:
        return SimpleNamespace(kvs=(), more=False, revision=1)

    def txn(self) -> Counted:
        return self

    when = txn

    def then(self, *puts: object) -> Counted:
        self.keys += len(puts)
        return self

    async def commit(self) -> SimpleNamespace:
        return SimpleNamespace(succeeded=True)


@pytest.mark.gate
async def test_copying_keys_into_a_cluster_needs_little_memory(catalog: Catalog) -> None:
    segments, keys = 40, 1_000
    base = tuple(
        stored(
            catalog, [BackupRecord(b"%02d/%05d" % (segment, key), b"", 10, 10, 1) for key in range(keys)], 10
        )
        for segment in range(segments)
    )
    later = stored(catalog, [BackupRecord(b"00/00000", b"", 0, 11, 0)], 11)
    catalog.save(Chain(cluster_id=7, writer=1, base_revision=10, base_time_ms=0, base=base, changes=(later,)))
    client = Counted()
    tracemalloc.start()
    try:
        await restore_into(client, catalog, select(catalog), b"", overwrite=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert client.keys == segments * keys - 1
    assert peak_bytes < segments * keys * 50


def test_a_time_in_a_gap_is_refused_with_the_times_on_both_sides(
    catalog: Catalog, overlapping: tuple[Chain, Chain]
) -> None:
    for revision in (90, 91):
        base = stored(catalog, changes(revision, revision), revision, revision * 100, at=revision)
        catalog.save(
            Chain(cluster_id=7, writer=1, base_revision=revision, base_time_ms=revision * 100, base=(base,))
        )
    with pytest.raises(OutOfRangeError, match=r"revision 40 of .*00:00:04 UTC.* 90 of .*00:00:09 UTC"):
        select(catalog, time_ms=6_000)
    found = [select(catalog, time_ms=time_ms).revision for time_ms in (3_050, 4_000, 9_050, 20_000)]
    assert found == [30, 40, 90, 91]


def test_a_time_that_a_skipped_chain_may_have_is_refused(
    catalog: Catalog, overlapping: tuple[Chain, Chain]
) -> None:
    oldest, skipped = overlapping
    base = stored(catalog, changes(50, 50), 50, 5_000, at=50)
    newest = Chain(cluster_id=7, writer=1, base_revision=50, base_time_ms=5_000, base=(base,))
    catalog.save(newest)
    catalog.files.write(skipped.file("chain"), b"damaged")
    assert select(catalog) == Selection(newest, 50)
    assert select(catalog, time_ms=2_550) == Selection(oldest, 25, 2_500)
    with pytest.raises(DataLossError, match=f"Move {skipped.folder} away"):
        select(catalog, time_ms=3_550)


@pytest.fixture
def growing(catalog: Catalog) -> Chain:
    """A chain with revisions 10 to 30, and two segments of changes. Revision N was made at N * 100 ms."""
    base = stored(catalog, changes(10, 10), 10, 1_000)
    segments = (changes_part(catalog, 11, 20), changes_part(catalog, 21, 30))
    chain = Chain(
        cluster_id=7, writer=1, base_revision=10, base_time_ms=1_000, base=(base,), changes=segments
    )
    catalog.save(chain)
    return chain


def changes_part(catalog: Catalog, first: int, last: int) -> SegmentNote:
    times = [Moment(revision, revision * 100) for revision in range(first, last + 1)]
    return stored(catalog, changes(first, last), last, last * 100, times)


def merge_before_read(catalog: Catalog, monkeypatch: pytest.MonkeyPatch, *lasts: int) -> None:
    """Just before the segment that ends at one of `lasts` is read, merge all changes with ten new ones."""
    read = catalog.files.read

    def merge_and_read(path: str) -> bytes | None:
        if any(path.endswith(f"/a-{last}") for last in lasts):
            (chain,) = catalog.chains()
            catalog.save(replace(chain, changes=(changes_part(catalog, 11, chain.last + 10),)))
            for segment in chain.changes:
                catalog.files.remove(chain.path(segment))
        return read(path)

    monkeypatch.setattr(catalog.files, "read", merge_and_read)


@pytest.mark.parametrize("lasts", [(20,), (30,), (30, 40, 50)])
@pytest.mark.parametrize("revision", [25, 30])
def test_a_reader_gets_each_change_once_if_parts_are_merged_meanwhile(
    catalog: Catalog, growing: Chain, monkeypatch: pytest.MonkeyPatch, lasts: tuple[int, ...], revision: int
) -> None:
    merge_before_read(catalog, monkeypatch, *lasts)
    segments = read_segments(catalog, Selection(growing, revision))
    assert [each.mod_revision for segment in segments for each in segment.records] == list(
        range(10, revision + 1)
    )


@pytest.mark.usefixtures("growing")
def test_a_time_is_found_if_its_part_is_merged_meanwhile(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    merge_before_read(catalog, monkeypatch, 30)
    assert select(catalog, time_ms=2_550).revision == 25


def test_verify_takes_no_merged_part_for_damage_but_a_missing_one(
    catalog: Catalog, growing: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    merge_before_read(catalog, monkeypatch, 30)
    assert verify(catalog) == ([growing], [])
    assert catalog.why_unreadable(growing) == ""
    catalog.files.remove(f"{growing.folder}/a-40")
    _, (problem,) = verify(catalog)
    assert "a-40 is missing. Of revisions 10 to 40 these can be restored: 10 to 10" in problem


def test_verify_leaves_out_a_chain_that_is_removed_meanwhile(
    catalog: Catalog, overlapping: tuple[Chain, Chain], monkeypatch: pytest.MonkeyPatch
) -> None:
    removed, kept = overlapping
    read = catalog.files.read

    def remove_and_read(path: str) -> bytes | None:
        if path == removed.path(removed.changes[0]):
            for each in catalog.files.list(removed.folder):
                catalog.files.remove(each)
        return read(path)

    monkeypatch.setattr(catalog.files, "read", remove_and_read)
    assert verify(catalog) == ([kept], [])
