"""A process that makes writes one after the other and prints a line after each acknowledgement. `test_syncs`
watches its system calls.

    python -m tests.proofs.peers.acknowledging_process pysyncobj|raftstate FOLDER WRITES

pysyncobj: three nodes in this process, with journals in FOLDER and in-memory connections. raftstate: one
embedded node. The process ends without closing anything, because syncs at the end would not belong to any
acknowledgement.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

SAID = b"acknowledged\n"


def pysyncobj_writes(folder: Path, writes: int) -> Iterator[None]:
    from tests.proofs.peers.pysyncobj_peers import PysyncobjPeers

    with pytest.MonkeyPatch.context() as monkeypatch:
        peers = PysyncobjPeers(monkeypatch, journals=folder)
        leader = peers.elect(1, 2, 3)
        for number in range(writes):
            outcome = peers.put(leader, f"k{number}")
            while not outcome.acknowledged:
                peers.round()
            yield


def raftstate_writes(folder: Path, writes: int) -> Iterator[None]:
    import raftstate

    store = raftstate.connect(f"embedded:{folder}")
    for number in range(writes):
        store.put(f"k{number}", b"v")
        yield


def main(system: str, folder: str, writes: str) -> None:
    systems = {"pysyncobj": pysyncobj_writes, "raftstate": raftstate_writes}
    for _ in systems[system](Path(folder), int(writes)):
        os.write(1, SAID)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
