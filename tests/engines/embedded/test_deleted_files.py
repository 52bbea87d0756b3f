"""People delete a lock file, or a whole folder, while a process has it open."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

import raftstate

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
