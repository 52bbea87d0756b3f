"""A scan of the past takes linear work, however much was deleted or changed."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import raftstate
from raftstate.engines.sqlite import snapshot
from raftstate.engines.sqlite.commands import Machine
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.pb.v1 import kv_pb2

pytestmark = pytest.mark.sqlite


def scan(path: Path, revision: int, limit: int, *, is_indexed: bool = True) -> tuple[list[bytes], int]:
    """Return the keys of a revision, and how many hundred steps SQLite took for their pages."""
    keys: list[bytes] = []
    steps: list[None] = []
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("begin immediate")
        if is_indexed:
            Machine(db).index_history()
        db.set_progress_handler(lambda: steps.append(None), 100)
        while True:
            start = (keys[-1] if keys else b"") + b"\0"
            request = kv_pb2.RangeRequest(
                key=start, range_end=b"\0", revision=revision, limit=limit, skip_count=True
            )
            page = kv_pb2.RangeResponse()
            Snapshot(db).select(request, page, lambda row: True)
            keys += [pair.key for pair in page.kvs]
            if not page.more:
                return keys, len(steps)


@pytest.mark.gate
@pytest.mark.parametrize("change", ["others deleted before", "overwritten since", "deleted since"])
def test_four_times_the_keys_take_about_four_times_the_steps(change: str, tmp_path: Path) -> None:
    steps = []
    for count in (1_000, 4_000):
        path, keys = tmp_path / f"{count}.db", [b"a%04d" % number for number in range(count)]
        with raftstate.connect(f"sqlite:///{path}") as store:
            store.put_many((key, b"") for key in keys)
            store.put_many((b"b" + key, b"") for key in keys)
            revision = store.delete("b", prefix=True).revision
            if change == "overwritten since":
                store.put_many((key, b"new") for key in keys)
            elif change == "deleted since":
                store.delete("a", prefix=True)
            store.put_many((b"c" + key, b"") for key in keys[: 1 if "before" in change else None])
        found, taken = scan(path, revision, 50)
        assert found == keys
        steps.append(taken)
    assert steps[1] < 5 * steps[0]


@pytest.mark.parametrize("is_indexed", [False, True])
def test_keys_at_the_edges_of_windows_are_found_once(
    is_indexed: bool, url: str, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "_WINDOW_ROWS", 1)
    draw, present, past = random.Random(1), set(), {}
    names = [b"\0", b"a", b"a\0", b"a\0\0", b"a" * 480, b"\xff" * 480, *(b"k%d" % each for each in range(9))]
    with raftstate.connect(url) as store:
        for key in draw.choices(names, k=80):
            if key in present and draw.random() < 0.5:
                present.remove(key)
                past[store.delete(key).revision] = sorted(present)
            else:
                present.add(key)
                past[store.put(key, b"").revision] = sorted(present)
    for revision, keys in past.items():
        assert scan(path, revision, draw.choice((1, 2, 100)), is_indexed=is_indexed)[0] == keys
