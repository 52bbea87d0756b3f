"""People delete a lock file, or a whole folder, while a process has it open."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

import raftstate
from raftstate.server.app import directory_watch

pytestmark = [pytest.mark.processes, pytest.mark.gate]

OTHER = "import sys, raftstate; raftstate.connect(sys.argv[1], timeout=60).put('other', b'')"


def test_a_deleted_lock_file_makes_no_second_host(tmp_path):
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url, timeout=60) as store:
        store.put("before", b"")
        (tmp_path / "data" / "lock").unlink()
        subprocess.run([sys.executable, "-c", OTHER, url], check=True, timeout=120)
        assert store.get("other") is not None
        store.put("after", b"")
    with raftstate.connect(url, timeout=60) as store:
        assert all(store.get(key) for key in ("before", "other", "after"))


def test_the_host_of_a_deleted_folder_leaves_the_new_store_there_alone(tmp_path):
    folder = tmp_path / "state"
    url = f"embedded:{folder}"
    with raftstate.connect(url, timeout=60) as store:
        store.put("before", b"")
        folder.rename(tmp_path / "old")  # at once, so that the host writes nothing in between
        shutil.rmtree(tmp_path / "old")
        subprocess.run([sys.executable, "-c", OTHER, url], check=True, timeout=120)
        with suppress(raftstate.RaftstateError):
            store.put("after", b"", timeout=1)
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("other") is not None
        assert store.get("before") is None


@pytest.mark.parametrize("call", ["get", "put"])
def test_the_host_of_a_moved_folder_gives_no_more_answers(tmp_path, monkeypatch, call):
    monkeypatch.setattr(directory_watch, "READS_NS", 0)
    with raftstate.connect(f"embedded:{tmp_path}/state", timeout=60) as store:
        store.put("k", b"")
        (tmp_path / "state").rename(tmp_path / "old")
        arguments = ("k",) if call == "get" else ("k", b"")
        with pytest.raises(raftstate.RaftstateError):
            getattr(store, call)(*arguments, timeout=0.5)
    assert not (tmp_path / "state").exists()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_new_client_starts_afresh_while_one_of_the_old_folder_is_open(tmp_path, is_replaced):
    url = f"embedded:{tmp_path}/state"
    raftstate.connect(f"embedded:{tmp_path}/other").close()
    with raftstate.connect(url, timeout=60) as old:
        old.put("k", b"old")
        (tmp_path / "state").rename(tmp_path / "old")
        if is_replaced:
            (tmp_path / "other").rename(tmp_path / "state")
        with raftstate.connect(url, timeout=60) as new:
            assert new.get("k") is None
            new.put("k", b"new")
            with pytest.raises(raftstate.RaftstateError):
                old.get("k", timeout=1)
    assert (tmp_path / "state/data/CURRENT").read_text() == "state-1\n"
