"""After the disk has failed the write of a meta page, the log opens again with everything acknowledged."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftstate.errors import StorageError
from raftstate.server.raft.types import HardState
from raftstate.server.storage.log import unfinished as log_unfinished
from raftstate.server.storage.log.check import check_data_file
from raftstate.server.storage.log.renewal import renew_log
from raftstate.server.storage.pages.meta_page import MetaPage, read_meta_pages
from tests.server.storage.log_helpers import MAP_BYTES, content, entry, new_log, put, reopen, run

WRITES_UNTIL_IT_FAILS = """
import sys
from pathlib import Path
from raftstate.errors import StorageError
from tests.server.storage.log_helpers import put, reopen, run

log = reopen(Path(sys.argv[1]))
try:
    for index in range(5, 15):
        put(log, run(index, index))
        print(index, flush=True)
except StorageError:
    log.close()
"""


def pages(path: Path) -> tuple[MetaPage, MetaPage]:
    """The newest meta page of a log, and the other one."""
    newest, other = sorted(
        read_meta_pages(path / "data.mdb"), key=lambda page: page.transaction_id, reverse=True
    )
    return newest, other


@pytest.mark.gate
@pytest.mark.skipif(
    shutil.which("strace") is None and "CI" not in os.environ, reason="strace is not installed"
)
@pytest.mark.case(54)
@pytest.mark.parametrize("is_marked", [True, False], ids=["marked", "killed before it was marked"])
def test_a_log_opens_again_after_any_of_its_writes_has_failed(tmp_path: Path, is_marked: bool) -> None:
    (tmp_path / "first").mkdir()
    log = new_log(tmp_path / "first/log")
    for index in range(1, 5):
        put(log, run(index, index))
    log.close()
    unfinished = 0
    for failing in range(1, 5):
        path = tmp_path / f"failing-{failing}/log"
        shutil.copytree(tmp_path / "first", path.parent)
        fault = ["-e", "trace=pwrite64", "-e", f"inject=pwrite64:error=EIO:when={failing}"]
        program = [sys.executable, "-c", WRITES_UNTIL_IT_FAILS, str(path)]
        printed = subprocess.run(
            ["strace", "-f", "-o", os.devnull, *fault, *program], check=True, capture_output=True, text=True
        ).stdout
        acknowledged = int(printed.split()[-1]) if printed else 4
        assert acknowledged < 14, "no write has failed"
        before = pages(path)
        if is_marked:
            renew_log(path, map_bytes=MAP_BYTES)
        log = reopen(path)
        held = content(log)[2]
        assert held in (run(1, acknowledged), run(1, acknowledged + 1))
        unfinished += pages(path) != before
        put(log, run(len(held) + 1, 20))
        log.close()
        log = reopen(path)
        assert content(log)[2] == run(1, 20)
        log.close()
    assert unfinished, "no write of a meta page was among those that failed"


def fail_last_write(path: Path, before: MetaPage) -> None:
    """Write the newest commit's meta page as LMDB leaves it after a failed write. `before` is the page that
    it was to replace."""
    newest, _ = pages(path)
    assert newest.page_number == before.page_number
    failed = replace(newest, transaction_id=before.transaction_id, last_page=before.last_page)
    with (path / "data.mdb").open("r+b") as file:
        file.seek(failed.page_number * failed.page_bytes)
        file.write(failed.to_bytes())


@pytest.mark.parametrize("size", [10, 100_000], ids=["in free pages", "in new pages"])
def test_an_unfinished_commit_is_completed(tmp_path: Path, size: int) -> None:
    path = tmp_path / "log"
    log = new_log(path)
    put(log, run(1, 3), HardState(1, 1, 1))
    put(log, run(4, 4))
    _, before = pages(path)
    put(log, [entry(5, data=b"x" * size)])
    held = content(log)
    log.close()
    wanted, _ = pages(path)
    fail_last_write(path, before)
    assert check_data_file(path / "data.mdb")[0] == wanted
    log = reopen(path)
    assert content(log) == held
    log.close()
    assert pages(path)[0] == wanted


@pytest.mark.case(54)
def test_a_commit_that_can_t_be_completed_is_still_unfinished_at_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    log = new_log(path)
    put(log, run(1, 3))
    put(log, run(4, 4))
    _, before = pages(path)
    put(log, run(5, 5))
    held = content(log)
    log.close()
    fail_last_write(path, before)
    unfinished = pages(path)

    def fail(_file: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as broken:
        broken.setattr(log_unfinished, "sync_file", fail)
        with pytest.raises(StorageError, match="finishing a commit"):
            reopen(path)
    # Otherwise the next start would take data that are only in the page cache for durable.
    assert pages(path) == unfinished
    log = reopen(path)
    assert content(log) == held
    log.close()
