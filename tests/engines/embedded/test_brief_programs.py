"""A folder stays small although no program keeps it open until one of its node's timers fires."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.errors import OutOfRangeError
from raftstate.server.app import catch_up, closed_time
from raftstate.server.machine import compaction, verify
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.consensus import housekeeping
from raftstate.server.node.consensus.ticker import Ticker
from raftstate.server.node.files import checkpoints, erase, sweep
from raftstate.server.node.files.applier import StateApplier
from raftstate.server.node.repair import portions
from raftstate.server.node.repair.scrub import Scrubber
from raftstate.server.storage.state.open_generation import ReadTransaction

MARGIN_BYTES = 1 << 20
VALUE_BYTES = 100_000
SECRET = b"the secret that must go"


class Folder:
    """A folder whose programs run at the times that the test chooses."""

    def __init__(self, path: Path) -> None:
        self.path, self.url = path, f"embedded:{path}"
        self.ahead_s = 0

    def connect(self, *, after_s: int = 0) -> raftstate.Client:
        self.ahead_s += after_s
        return raftstate.connect(self.url, timeout=60)

    def status(self) -> raftstate.NodeStatus:
        with self.connect() as store:
            [status] = store.status()
            return status

    def file_bytes(self, pattern: str) -> int:
        [file] = self.path.glob(f"data/{pattern}/data.mdb")
        return file.stat().st_size

    def holds(self, content: bytes) -> bool:
        return any(content in file.read_bytes() for file in self.path.rglob("*") if file.is_file())


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Folder:
    """No timer of its nodes fires, as if all programs were very quick."""
    folder, time_ns = Folder(tmp_path / "store"), time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + folder.ahead_s * 10**9)
    monkeypatch.setattr(Ticker, "start", lambda self: None)
    monkeypatch.setattr(checkpoints, "CHECKPOINT_NS", 3_600 * 10**9)
    monkeypatch.setattr(erase, "POLL_S", 3_600)
    monkeypatch.setattr(catch_up, "STEP_NS", 60 * 10**9)
    monkeypatch.setattr(catch_up, "TOTAL_NS", 60 * 10**9)
    monkeypatch.setenv("RAFTSTATE_LOG_MARGIN_BYTES", str(MARGIN_BYTES))
    return folder


def as_if_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let programs end without their node's last work, and without a checkpoint."""
    run, close = catch_up.CatchUp.run, StateApplier.close

    async def only_at_the_start(self: catch_up.CatchUp) -> None:
        if self.is_overdue:
            self.is_overdue = False
            await run(self)

    async def without_checkpoint(self: StateApplier) -> bool:
        self.is_stalled = True
        return await close(self)

    monkeypatch.setattr(catch_up.CatchUp, "run", only_at_the_start)
    monkeypatch.setattr(StateApplier, "close", without_checkpoint)


@pytest.mark.gate
@pytest.mark.parametrize("are_killed", [False, True], ids=["closed", "killed"])
def test_the_files_level_off(folder: Folder, monkeypatch: pytest.MonkeyPatch, are_killed: bool) -> None:
    if are_killed:
        as_if_killed(monkeypatch)
    sizes, runs = [], 5 * catch_up.UNFINISHED_RUNS if are_killed else 20
    for _ in range(3):
        for _ in range(runs):
            with folder.connect(after_s=1_000) as store:
                store.put("report", os.urandom(VALUE_BYTES))
        sizes.append(folder.file_bytes("state-*") + folder.file_bytes("log"))
    # A file keeps its highest size, which depends a little on how the node's threads take turns.
    assert sizes[2] - sizes[1] < runs * VALUE_BYTES // 4


def test_history_is_kept_for_its_time_across_programs_and_no_longer(folder: Folder) -> None:
    revisions = []
    for after_s in (0, 10, 2_000, 2_000):
        with folder.connect(after_s=after_s) as store:
            revisions.append(store.put("report", b"%d" % len(revisions)).revision)
    with folder.connect() as store:
        assert store.get("report", revision=revisions[1]).value == b"1"
        with pytest.raises(OutOfRangeError):
            store.get("report", revision=revisions[0])


@pytest.mark.gate
def test_a_log_of_small_entries_keeps_to_its_margin(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_LOG_MARGIN_ENTRIES", "50")
    for _ in range(8):
        with folder.connect() as store:
            for _ in range(20):
                store.put("k", b"v")
    status = folder.status()
    assert 50 <= status.last_log_index - status.first_log_index + 1 <= 110


def test_leases_end(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "GRACE_NS", 0)
    with folder.connect() as store:
        store.put("draft", b"", lease=store.lease(1).grant())
    for _ in range(1_000):
        with folder.connect() as store:
            if store.get("draft") is None:
                return
            time.sleep(0.05)
    pytest.fail("the lease has not ended")


@pytest.mark.parametrize("are_killed", [False, True], ids=["closed", "killed"])
def test_ttls_run_while_the_folder_is_closed(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, are_killed: bool
) -> None:
    if are_killed:
        as_if_killed(monkeypatch)
    with folder.connect() as store:
        store.put("code", b"", ttl=1_000)
        store.put("draft", b"", ttl=10_000)
    found = []
    for after_s in (450, 0, 450, 250, -5_000):
        with folder.connect(after_s=after_s) as store:
            found.append([pair.key for pair in store.range()])
    assert found == [[b"code", b"draft"]] * 3 + [[b"draft"]] * 2


def test_no_time_counts_before_the_first_opening_that_counts_it(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    with folder.connect() as store:
        store.put("code", b"", ttl=1_000)
    (folder.path / "data" / closed_time.SINCE).unlink()
    as_if_killed(monkeypatch)  # so the first opening leaves no entry with its time
    found = []
    for after_s in (100_000, 900, 300):
        with folder.connect(after_s=after_s) as store:
            found.append(len(store.range()))
    assert found == [1, 1, 0]


def test_no_time_counts_twice_after_a_clock_that_was_behind(folder: Folder) -> None:
    folder.status()
    with folder.connect(after_s=100_000) as store:
        store.put("code", b"", ttl=1_000)
    for after_s in (-500_000, 500_000):
        with folder.connect(after_s=after_s) as store:
            store.put("other", b"")
            assert store.get("code") is not None


@pytest.mark.gate
def test_no_time_counts_twice_after_a_recovery(folder: Folder, run) -> None:
    folder.status()
    with folder.connect(after_s=100_000) as store:
        store.put("damaged", SECRET)
        store.put("code", b"", ttl=1_000)
    folder.status()
    for path in (each for each in folder.path.glob("data/state-*/*") if SECRET in each.read_bytes()):
        path.write_bytes(path.read_bytes().replace(SECRET, SECRET.upper()))

    assert run("recover", folder.path, "--accept-loss").code == 0

    with folder.connect() as store:
        assert store.get("code") is not None


@pytest.fixture
def scrubbed_slowly(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> Folder:
    """A pass over its rows takes many programs."""
    monkeypatch.setattr(Scrubber, "_repeat_passes", lambda self: asyncio.sleep(0))
    monkeypatch.setattr(verify, "SLICE_WORK", 20 * verify.ROW_WORK)
    monkeypatch.setattr(portions, "SLICES", 1)
    with folder.connect() as store:
        store.put_many((f"key/{number}", b"") for number in range(60))
    return folder


def test_short_programs_finish_a_scrub_between_their_writes_and_then_rest(
    scrubbed_slowly: Folder, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    passes, check = [], portions.check_sums
    monkeypatch.setattr(portions, "check_sums", lambda tables: passes.append(check(tables)))
    for number in range(20):
        with scrubbed_slowly.connect(after_s=1_000) as store:
            store.put(f"key/{number}", b"new")
            store.delete(f"key/{59 - number}")
    assert (len(passes), "damage" in caplog.text) == (1, False)


def test_short_programs_find_a_hidden_key_and_then_refuse_reads(
    scrubbed_slowly: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_a_key(tables: ReadTransaction, table: Table, *interval: Any) -> Iterator[tuple[bytes, bytes]]:
        return (row for row in scan(tables, table, *interval) if (table, row[0]) != (Table.INDEX, b"key/7"))

    scan = ReadTransaction.scan
    monkeypatch.setattr(ReadTransaction, "scan", without_a_key)
    for _ in range(15):
        scrubbed_slowly.connect().close()
    with (
        scrubbed_slowly.connect() as store,
        pytest.raises(raftstate.RaftstateError, match="keys have vanished"),
    ):
        store.get("key/7", timeout=1)


def test_an_erase_also_removes_the_key_at_which_the_scrub_stands(scrubbed_slowly: Folder) -> None:
    def next_key() -> bytes:
        [file] = scrubbed_slowly.path.rglob(portions.PROGRESS)
        found = re.search(rb"key/\d+", file.read_bytes())
        return found[0] if found else b""

    while not next_key():
        scrubbed_slowly.connect().close()
    with scrubbed_slowly.connect() as store:
        store.erase(next_key())
    assert not next_key()


def test_each_program_deletes_a_part_of_a_long_history(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "STEP_NS", 0)
    monkeypatch.setattr(compaction, "SWEEP_WINDOW_BYTES", 5 * VALUE_BYTES)
    monkeypatch.setattr(sweep, "CHANGES", 1)
    monkeypatch.setattr(sweep, "CHANGES_MAX", 1)
    with folder.connect() as store:
        for _ in range(20):
            store.put("report", os.urandom(VALUE_BYTES))
    for _ in range(5):
        folder.connect(after_s=4_000).close()
    status = folder.status()
    assert status.state_bytes - status.state_free_bytes < 3 * VALUE_BYTES


@pytest.mark.parametrize("are_killed", [False, True], ids=["closed", "killed"])
def test_an_erase_reaches_the_files(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, are_killed: bool
) -> None:
    if are_killed:
        as_if_killed(monkeypatch)
    with folder.connect() as store:
        store.put("secret", SECRET)
        store.erase("secret")
    for _ in range(catch_up.UNFINISHED_RUNS if are_killed else 0):
        folder.connect().close()
    assert not folder.holds(SECRET)


def test_a_program_is_told_of_an_erase_that_would_take_too_long(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(catch_up, "REWRITE_BYTES_MAX", 0)
    with caplog.at_level(logging.WARNING), folder.connect() as store:
        store.put("secret", SECRET)
        store.erase("secret")
    assert "erased data is still in the folder's files: keep the folder open" in caplog.text
    assert folder.holds(SECRET)


@pytest.mark.parametrize("name", ["aside-damaged-1", "log.txt"])
def test_an_erase_cleans_the_live_files_and_names_the_others(
    folder: Folder, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    with caplog.at_level(logging.WARNING), folder.connect() as store:
        store.put("secret", SECRET)
        (folder.path / "data" / name).touch()
        store.erase("secret")
    assert f"erased data may still be in {name}" in caplog.text
    assert not folder.holds(SECRET)


def test_a_file_that_is_mostly_free_shrinks(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_DEFRAGMENT_BYTES_MIN", str(10 * VALUE_BYTES))
    with folder.connect() as store:
        for _ in range(20):
            store.put("report", os.urandom(VALUE_BYTES))
    folder.connect(after_s=4_000).close()
    assert folder.file_bytes("state-*") < 10 * VALUE_BYTES
