"""The files have the format that this release reads, whatever LMDB's default is."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

NEW_STORE = """
import sys
from pathlib import Path
from raftstate.server.raft.types import HardState
from raftstate.server.storage.state.state import StateStore
from tests.server.storage.log_helpers import content, new_log, put, reopen, run

folder = Path(sys.argv[1])
log = new_log(folder / "log")
put(log, run(1, 3), HardState(1, 1, 1))
log.publish(log.rewrite())
log.close()
log = reopen(folder / "log")
assert content(log) == (HardState(1, 1, 1), 1, run(1, 3))
log.close()
StateStore.create(folder, 1 << 26).close(clean=True)
StateStore.open(folder, map_bytes=1 << 26).close(clean=False)
"""


def test_a_new_store_can_be_opened_where_another_format_is_the_default(tmp_path: Path) -> None:
    environment = {
        **os.environ,
        "LMDB_DEFAULT_LIB_VERSION": "1",
        "PYTHONPATH": str(Path(__file__).parents[3]),
    }
    subprocess.run([sys.executable, "-c", NEW_STORE, tmp_path], check=True, env=environment)
