"""`raftstate check` finds and explains damage, and changes nothing."""

from __future__ import annotations

import json
import random
import shutil
import time
from pathlib import Path

import msgspec
import pytest

from raftstate import connect
from raftstate.admin.offline.check import check
from raftstate.admin.offline.recover import look
from raftstate.config.folder import settings_of
from raftstate.errors import DataLossError, FailedPreconditionError
from raftstate.server.app.stores import open_directory
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.log.format import encode_record
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.pages.check import Walk
from raftstate.server.storage.pages.tables import PageTables, mapped
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.generation import current_generation
from raftstate.server.storage.state.state import StateStore
from raftstate.supervisor import LocalCluster
from tests.admin.offline.folders import KEYS, copied, image, killed, stopped
from tests.server.storage.log_regions import flip, regions
from tests.support.commands import Run


def lose_last_write(data_file: Path) -> None:
    """Replace the log's last record by an older one, as if the disk had lost the last write."""
    log = LogStore.open(data_file.parent, map_bytes=1 << 30)
    [last] = log.stored(log.last_index(), log.last_index() + 1, 1)
    log.close()
    (_, newer), (_, older) = encode_record(last), encode_record(msgspec.structs.replace(last, term=0))
    content = data_file.read_bytes()
    assert newer in content
    data_file.write_bytes(content.replace(newer, older))


@pytest.mark.gate
@pytest.mark.parametrize("make", [stopped, killed])
def test_an_intact_directory_has_no_findings_and_stays_unchanged(tmp_path: Path, make) -> None:  # type: ignore[no-untyped-def]
    folder = make(tmp_path / "node")
    before = image(folder)
    for given in (folder, folder / "data"):
        report = check(given)
        assert (report.findings, report.pending) == ([], [])
        assert [line.split(":")[0] for line in report.fine] == [
            "identity",
            "log",
            "state",
            "log and state fit together",
        ]
    assert image(folder) == before


def test_a_running_nodes_directory_is_refused(tmp_path: Path) -> None:
    with (
        connect(f"embedded:{tmp_path / 'node'}"),
        pytest.raises(FailedPreconditionError, match="is in use by process"),
    ):
        check(tmp_path / "node")


def test_a_directory_without_a_node_is_refused(tmp_path: Path) -> None:
    with pytest.raises(FailedPreconditionError, match="is no data directory of a node"):
        check(tmp_path)
    with pytest.raises(FailedPreconditionError, match="there is no directory"):
        check(tmp_path / "missing")


@pytest.mark.slow
@pytest.mark.case(50)
@pytest.mark.case(56)
@pytest.mark.case(59)
@pytest.mark.parametrize(
    ("what", "part", "meaning"),
    [
        ("record", "log", "there is no other copy: restore a backup"),
        ("meta row", "log", "asks the other nodes to be replaced"),
        ("hard state", "log", "asks the other nodes to be replaced"),
        ("newest meta page", "log", "asks the other nodes to be replaced"),
        ("older meta page", "log", "asks the other nodes to be replaced"),
        ("leaf page", "log", "asks the other nodes to be replaced"),
        ("identity", "identity", "it is unknown which node this data belongs to"),
        ("CURRENT", "state", "the log may be intact"),
        ("checkpoint", "state", "the log may be intact"),
        ("last record", "log", "asks the other nodes to be replaced"),
        ("missing log", "log", "asks the other nodes to be replaced"),
        ("missing state", "state", "the log may be intact"),
    ],
)
def test_each_kind_of_damage_is_found_and_explained(
    tmp_path: Path, what: str, part: str, meaning: str
) -> None:
    folder = killed(tmp_path / "node")
    data = folder / "data"
    log = data / "log" / "data.mdb"
    if what in ("identity", "CURRENT"):
        flip(data / what, 3)
    elif what == "checkpoint":
        flip(data / "state-1" / "checkpoint", 20)
    elif what == "missing log":
        shutil.rmtree(data / "log")
    elif what == "missing state":
        shutil.rmtree(data / "state-1")
    elif what == "last record":
        lose_last_write(log)
    elif what == "record":
        flip(log, regions(log)["record"][-1])
    else:
        flip(log, regions(log)[what][0])
    before = image(folder)
    report = check(data)
    assert [finding.part for finding in report.findings] == [part]
    assert meaning in report.findings[0].meaning
    assert image(folder) == before


@pytest.mark.gate
@pytest.mark.case(56)
def test_damage_to_applied_records_is_reported_as_harmless(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    log = folder / "data" / "log" / "data.mdb"
    flip(log, *regions(log)["record"][2:9:3])
    report = check(folder)
    assert len(report.findings) == 1
    assert report.findings[0].problem.startswith("3 records are damaged (entries ")
    assert "nothing is lost" in report.findings[0].meaning
    with connect(f"embedded:{folder}") as client:
        assert client.get("key7") is not None
        # A running node checks its old records after some time. So wait until it has removed the damaged
        # ones.
        ends = time.monotonic() + 60
        while check(copied(folder, tmp_path / "copy")).findings:
            assert time.monotonic() < ends, "the running node has not removed the damaged records"


@pytest.mark.slow
@pytest.mark.case(56)
def test_a_flipped_bit_in_the_state_is_found_or_changes_no_row(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    data_file = folder / "data" / "state-1" / "data.mdb"
    content = data_file.read_bytes()
    generation = current_generation(folder / "data")
    assert generation is not None
    record = CheckpointRecord.read(generation.checkpoint_file)
    with mapped(data_file) as pages:
        tables = PageTables(pages, record.meta)
        rows = {table: list(tables.scan(table)) for table in Table}
        walk = Walk(pages, record.meta, named=True)
        walk.run()
        in_use = sorted(walk._reached)
    rng = random.Random(1)
    found = 0
    for _ in range(150):
        place = rng.choice(in_use) * record.meta.page_bytes + rng.randrange(record.meta.page_bytes)
        damaged = bytearray(content)
        damaged[place] ^= 1 << rng.randrange(8)
        data_file.write_bytes(damaged)
        report = check(folder)
        if report.findings:
            assert report.findings[0].part == "state"
            found += 1
        else:
            with mapped(data_file) as pages:
                tables = PageTables(pages, record.meta)
                assert {table: list(tables.scan(table)) for table in Table} == rows
    assert found > 30


@pytest.mark.gate
def test_page_tables_read_the_same_rows_as_lmdb(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node", 300)
    generation = current_generation(folder / "data")
    assert generation is not None
    record = CheckpointRecord.read(generation.checkpoint_file)
    with mapped(generation.data_file) as pages:
        ours = PageTables(pages, record.meta)
        assert read_meta(ours).applied_index == record.applied_index
        held = {table: list(ours.scan(table)) for table in Table}
        counts = {table: ours.count(table) for table in Table}
        some = held[Table.INDEX][::37]
        assert [ours.get(Table.INDEX, key) for key, _ in some] == [value for _, value in some]
        assert ours.get(Table.INDEX, b"key5x") is None
        assert [key for key, _ in ours.scan(Table.INDEX, b"key5", b"key50")] == [b"key5"]
    state = StateStore.open(folder / "data")
    with state.read() as theirs:
        assert held == {table: list(theirs.scan(table)) for table in Table}
        assert counts == {table: theirs.count(table) for table in Table}
    state.close(clean=False)
    assert counts[Table.INDEX] == 300


def test_the_command_reports_damage_as_text_and_as_json(tmp_path: Path, run: Run) -> None:
    folder = stopped(tmp_path / "node", 5)
    fine = run("check", str(folder))
    assert (fine.code, fine.out.decode().splitlines()[-1]) == (0, "no damage found")
    flip(folder / "data" / "identity", 3)
    damaged = run("check", str(folder / "data"), "--json")
    assert damaged.code == 1
    told = json.loads(damaged.out.decode())
    assert (told["ok"], told["findings"][0]["part"]) == (False, "identity")
    assert "DAMAGE   identity" in run("check", str(folder / "data")).out.decode()
    assert KEYS > 5


def test_for_a_folder_of_several_nodes_the_error_names_their_folders(tmp_path: Path) -> None:
    for name in ("n1", "n2"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node.toml").touch()
    (tmp_path / "lock").touch()
    with pytest.raises(FailedPreconditionError, match=r"nodes are in its folders n1, n2: give one of them"):
        check(tmp_path)


def test_a_node_that_waits_for_the_founding_of_its_cluster_is_not_damaged(tmp_path: Path) -> None:
    LocalCluster(tmp_path, port=0)
    folder = tmp_path / "n1"
    open_directory(settings_of(folder / "node.toml", {"bootstrap": True})).close()
    report = check(folder)
    assert (report.findings, len(report.pending)) == ([], 1)
    with pytest.raises(DataLossError, match="this node never held any data"):
        look(folder)
