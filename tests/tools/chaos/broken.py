"""Runs a node with a fault that the chaos suite must find: `python -m tests.tools.chaos.broken KIND serve
...`.
"""

from __future__ import annotations

import sys
import threading
import time
from pathlib import Path
from typing import Any

import lmdb

from raftstate.cli import main
from raftstate.server.machine.commands import items
from raftstate.server.node.consensus.driver import Driver

SYNC_S = 1.0


def reads_without_asking() -> None:
    """Answer reads from the node's own state, without asking whether there is a newer leader."""
    Driver.read = lambda self, _timeout_ns, done: done(self._clock.boot_ns())  # type: ignore[method-assign]


def forgets_answers() -> None:
    """Forget the answers of sessions, so that a write that is sent again is applied again."""
    run_batch = items.run_batch

    def forget(keyspace: Any, place: Any, batch: Any, checked: Any, session: Any, _results: Any) -> Any:
        return run_batch(keyspace, place, batch, checked, session, {})

    items.run_batch = forget


def acknowledges_before_the_disk() -> None:
    """Sync the log only once a second, and not before each acknowledgement."""
    open_lmdb = lmdb.open

    def unsynced(path: str, **options: Any) -> lmdb.Environment:
        if Path(path).name != "log":
            return open_lmdb(path, **options)
        environment = open_lmdb(path, **options, sync=False)

        def sync() -> None:
            while True:
                time.sleep(SYNC_S)
                environment.sync(True)

        threading.Thread(target=sync, daemon=True).start()
        return environment

    lmdb.open = unsynced


KINDS = (reads_without_asking, forgets_answers, acknowledges_before_the_disk)

if __name__ == "__main__":
    {kind.__name__: kind for kind in KINDS}[sys.argv.pop(1)]()
    main()
