"""Follow all changes to a prefix, each exactly once, even if the reader is killed and restarted.

    python examples/resumable_watch.py [URL]

The reader counts jobs by state. One transaction stores both the counts and the revision that they include,
so a new reader continues without a gap and counts nothing twice. If a node fails or the leader changes, the
watch goes on by itself. The first reader begins at revision 1, so the store must still have all its history.

Without a URL (raftstate://host:port,... or embedded:DIR) it runs on an embedded store in a temporary folder.
"""

from __future__ import annotations

import json
import sys
import tempfile

import raftstate
from raftstate import Put, where

CURSOR = "counter/cursor"


def follow(store: raftstate.Client, events_at_most: int) -> int:
    """Count changes from where the last reader stopped; return how many there were."""
    cursor = store.get(CURSOR)
    state = {"revision": 0, "counts": {}} if cursor is None else json.loads(cursor.value)
    version = 0 if cursor is None else cursor.version
    seen = 0
    with store.watch(prefix="jobs/", start_revision=state["revision"] + 1) as events:
        while seen < events_at_most:
            event = events.next(timeout=5)
            if event.kind == "put":
                word = event.value.decode()
                state["counts"][word] = state["counts"].get(word, 0) + 1
            # Each job is written by itself here, so each revision has one event.
            state["revision"] = event.revision
            done = (
                store.txn()
                .when(where(CURSOR).version == version)
                .then(Put(CURSOR, json.dumps(state).encode()))
                .commit()
            )
            if not done.succeeded:
                raise RuntimeError("another reader is at work")
            version += 1
            seen += 1
    return seen


def main(url: str) -> None:
    with raftstate.connect(url) as store:
        for number in range(3):
            store.put(f"jobs/{number}", b"queued")
        print("a first reader saw", follow(store, events_at_most=2), "changes, and was stopped")
        store.put("jobs/0", b"done")
        store.delete("jobs/1")
        print("the next one saw", follow(store, events_at_most=3), "more")
        state = json.loads(store.get(CURSOR).value)
        print("counts:", state["counts"])


if __name__ == "__main__":
    if len(sys.argv) > 1:
        main(sys.argv[1])
    else:
        with tempfile.TemporaryDirectory() as folder:
            main(f"embedded:{folder}/state")
