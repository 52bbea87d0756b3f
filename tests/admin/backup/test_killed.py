"""A killed backup never looks like a finished one, and the next backup completes it."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate._connect import connect
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import read_segments, select, verify
from raftstate.errors import FailedPreconditionError, OutOfRangeError
from raftstate.supervisor import LocalCluster

SMALL_PARTS = """
from raftstate.admin.backup import chain_writer, writer
chain_writer.SEGMENT_BYTES, writer.LOCK_TTL_S = 50_000, 1.0
from raftstate.cli import main
main()
"""
KEYS = 800


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster.url


def begin(location: str, url: str) -> subprocess.Popen[bytes]:
    """Start a backup with small segments."""
    return subprocess.Popen([sys.executable, "-c", SMALL_PARTS, "backup", location, "--url", url])


def written(catalog: Catalog, ignored: str) -> list[str]:
    """Return the files of a location, except those with an ignored ending."""
    return [path for path in catalog.files.list() if not path.endswith(ignored)]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("kills", [3, pytest.param(12, marks=pytest.mark.prove)])
def test_a_killed_backup_is_completed_by_the_next(location: str, url: str, kills: int) -> None:
    draw = random.Random(1)
    catalog = Catalog(open_location(location))
    with connect(url, timeout=60) as store:
        store.put_many((f"k{number:05}", b"x" * 200) for number in range(KEYS))
        whole = 0
        for number in range(kills):
            ignored = draw.choice((".json", ".new"))
            before = written(catalog, ignored)
            process = begin(location, url)
            while process.poll() is None and written(catalog, ignored) == before:
                time.sleep(0.002)  # until it has written a file
            time.sleep(draw.random() * draw.choice((0.02, 0.2, 1.0)))
            process.send_signal(signal.SIGKILL)
            process.wait()
            try:
                selection = select(catalog)
            except (OutOfRangeError, FailedPreconditionError):
                continue  # no backup is finished yet
            whole += 1
            assert verify(catalog)[1] == []
            assert sum(len(segment.records) for segment in read_segments(catalog, selection)) >= KEYS
            store.put_many((f"k{draw.randrange(KEYS):05}", b"%d" % number * 50) for _ in range(500))
        assert begin(location, url).wait() == 0
        selection = select(catalog)
        pairs = {}
        for segment in read_segments(catalog, selection):
            pairs |= {record.key: record for record in segment.records}
        held = [
            (each.key, each.value, each.mod_revision) for _, each in sorted(pairs.items()) if each.version
        ]
        read = [(pair.key, pair.value, pair.mod_revision) for pair in store.scan(revision=selection.revision)]
    assert held == read
    named = {chain.path(segment) for chain in catalog.chains() for segment in chain.segments}
    left = {path for path in catalog.files.list() if not path.endswith(".json")}
    print(f"{whole} of {kills} kills came after a whole backup")
    assert named <= left
