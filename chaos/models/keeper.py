"""A process with RAFTSTATE_MAX_CLOCK_OFFSET=inf. It takes the arguments of a member.

It writes things with a `keep`, and runs `upkeep` on the whole store. It leaves the members' jobs alone,
because without the setting their timers would go by its clock. The process ends when its stdin is closed.
"""

from __future__ import annotations

import itertools
import select
import sys
from collections.abc import Callable
from pathlib import Path

import raftstate
from chaos.models import clocks
from chaos.models.member import KEYS, NOTES, TIMEOUT_S, Note
from chaos.runner.notes import noting

ARCHIVE = "archive"
"""The name of its conversation, and of its queue."""
_ENTRIES_PER_CLIENT, _PAUSE_S = 3, 0.3


def _keep(store: raftstate.Client, count: int, note: Callable[[Note], object]) -> None:
    queue, entry = store.queue(ARCHIVE, keep=clocks.KEEP_S), str(count)
    store.conversation(ARCHIVE, keep=clocks.KEEP_S).append(entry)
    queue.add(entry, id=entry).cancel()  # only a job that has ended expires
    note(Note("kept", "", value=entry))
    queue.add("overwritten", id=str(count // 2))  # that id is taken, so this must change nothing
    store.upkeep()


def _main(url: str, note: Callable[[Note], object]) -> None:
    for first in itertools.count(0, _ENTRIES_PER_CLIENT):
        # A new client has not compared the clocks yet, like a program at its start.
        with raftstate.connect(url, timeout=TIMEOUT_S, keys=KEYS) as store:
            for count in range(first, first + _ENTRIES_PER_CLIENT):
                _keep(store, count, note)
                if select.select([sys.stdin], [], [], _PAUSE_S)[0]:
                    return


if __name__ == "__main__":
    clocks.follow(Path(sys.argv[3]))
    with noting(Path(sys.argv[3], NOTES)) as append:
        _main(sys.argv[1], append)
