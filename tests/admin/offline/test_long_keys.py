"""`check`, `recover` and `restore` with long keys, long leases and raised revisions."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftstate import Put
from raftstate.admin.offline import restore
from raftstate.admin.offline.check import check
from raftstate.admin.offline.recover import recover
from raftstate.server.machine.limits import RAISED_REVISION_MAX
from raftstate.server.machine.rows.tables import Table
from tests.admin.offline.folders import (
    NO_LOSS,
    cut_power,
    opened,
    rows_of,
    state_file,
    until_killed,
    wipe,
    without_log,
    zero_blocks,
)
from tests.support.commands import Run
from tests.support.long_store import LONG, RAISED, WEEK_S, check_pairs, fill, folder_format, raise_revision

pytestmark = [pytest.mark.gate, pytest.mark.in_clear]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "node"


def test_a_power_cut_and_a_recovery_keep_long_keys(folder: Path, tmp_path: Path, run: Run) -> None:
    with opened(folder) as store:
        store.put("short", b"")
    with until_killed(folder) as store:
        expected = fill(store)
    cut_power(folder)
    recovered = shutil.copytree(folder, tmp_path / "recovered")
    recover(recovered)
    for each in (folder, recovered):
        with opened(each) as store:
            check_pairs(store, expected)
        assert (run("check", each).code, folder_format(each)) == (0, 4)


@pytest.mark.parametrize("revision", [RAISED, RAISED_REVISION_MAX])
def test_a_damaged_value_costs_only_its_own_long_key(folder: Path, revision: int) -> None:
    with without_log(folder) as store:
        raise_revision(store, revision)
        expected = fill(store)
        store.put(LONG, b"hit here")
        store.put("k/short", b"hit here")
    with until_killed(folder) as store:
        last = store.put("last", b"only in the log")
    wipe(state_file(folder), b"hit here")
    losses = recover(folder).losses
    assert ["is lost" in each for each in losses[:3]] == [True, True, False], losses
    with opened(folder) as store:
        check_pairs(store, expected)
        assert store.get("last").mod_revision == last.revision < store.put("next", b"").revision
    assert check(folder, lambda what: None).findings == []


@pytest.mark.parametrize("number", [20, 40, -1])
def test_a_lost_page_of_pieces_costs_no_key(folder: Path, number: int) -> None:
    with without_log(folder) as store:
        expected = fill(store)
    pieces = [key for key in rows_of(folder, Table.HOT) if key.startswith(b"X")]
    zero_blocks(state_file(folder), pieces[number])
    assert check(folder, lambda what: None).findings
    assert recover(folder).losses[0] == NO_LOSS
    with opened(folder) as store:
        check_pairs(store, expected)
    assert check(folder, lambda what: None).findings == []


def test_a_restore_allows_for_the_room_that_long_keys_take(
    folder: Path, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(folder) as store:
        lease = store.lease(WEEK_S).grant()
        for _ in range(16):  # so each key also has a milestone
            for first in range(0, 300, 100):
                keys = [b"%04d" % number + LONG[4:] for number in range(first, first + 100)]
                store.txn().then(*(Put(key, b"", lease=lease) for key in keys)).commit()
    assert run("backup", tmp_path / "backup", "--url", f"embedded:{folder}").code == 0
    monkeypatch.setattr(restore, "_STATE_MAP_BYTES", 1 << 20)
    restored = run("restore", tmp_path / "backup", tmp_path / "restored", "--port", 0)
    assert restored.code == 0, restored.err
