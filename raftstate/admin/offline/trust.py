"""`raftstate trust`: lets a stopped node use its state again, although the node had found it damaged.

Nodes quarantine a damaged state, and get another one from a node that is known to be right. There may be
none, for example if all nodes have found damage at the same time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from raftstate.admin.offline.check import QUARANTINED, Report, check
from raftstate.admin.offline.find import find
from raftstate.server.storage.directory import DataDirectory
from raftstate.server.storage.files import durable_remove
from raftstate.server.storage.state.generation import current_generation


def trust(folder: Path, on_progress: Callable[[str], None] = lambda _: None) -> tuple[Report, bool]:
    """Check a stopped node, and lift the quarantine of its state if nothing is damaged.

    Args:
        folder: the node's folder or its data directory.
        on_progress: called from time to time with what is being checked.

    Returns the findings, and whether there was a quarantine that is lifted now.

    Raises the errors of `check`, and `StorageError` if the disk failed.
    """
    report = check(folder, on_progress)
    if report.findings:
        return report, False
    data, _ = find(folder)
    with closing(DataDirectory.open(data)):
        generation = current_generation(data)
        if generation is None or not generation.distrust_file.exists():
            return report, False
        durable_remove(generation.distrust_file)
        report.pending.remove(QUARANTINED)
        return report, True
