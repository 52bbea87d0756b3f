"""A single node continues at once if the damaged part of its log is already in its state."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import pytest

from raftstate import connect
from raftstate.server.node.files import checkpoints, erase
from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.transactions import LogWrite
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.generation import current_generation
from tests.admin.offline.folders import copied, stopped
from tests.server.storage.log_regions import flip, regions


@pytest.mark.case(62)
@pytest.mark.parametrize("back", [0, 1])
def test_damage_of_the_record_that_was_applied_last_is_harmless(tmp_path: Path, back: int) -> None:
    folder, keys = tmp_path / "node", [f"key{number}" for number in range(20)]
    with connect(f"embedded:{tmp_path / 'running'}") as client:
        for key in keys:
            client.put(key, b"before")
    with (  # no checkpoint has the later writes
        patch.object(checkpoints, "CHECKPOINT_NS", 10**12),
        patch.object(erase, "POLL_S", 1_000),
        connect(f"embedded:{tmp_path / 'running'}") as client,
    ):
        for key in keys:
            client.put(key, b"after")
        copied(tmp_path / "running", folder)  # as a kill leaves it
    data = folder / "data"
    generation = current_generation(data)
    assert generation is not None
    applied = CheckpointRecord.read(generation.checkpoint_file).applied_index
    log = LogStore.open(data / "log", map_bytes=16 << 30)
    first, last = log.first_index(), log.last_index()
    log.close()
    assert first < applied < last
    file = data / "log" / "data.mdb"
    flip(file, regions(file)["record"][applied - back - first])
    with connect(f"embedded:{folder}") as client:
        assert [pair.value for pair in client.range(prefix="key")] == [b"after"] * 20


@pytest.mark.gate
@pytest.mark.case(85)
def test_a_put_that_is_under_way_when_damage_is_found_gets_its_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = stopped(tmp_path / "node")
    file = folder / "data" / "log" / "data.mdb"
    flip(file, regions(file)["record"][10])
    writing = threading.Event()
    armed: list[bool] = []
    verify_rest, write = LogStore.verify_rest, LogStore.write

    def verified_late(log: LogStore) -> tuple[int, ...]:
        found = verify_rest(log)
        assert found
        assert writing.wait(20)
        return found

    def written_slowly(log: LogStore, hard_state: HardState | None, entries: Sequence[Entry]) -> LogWrite:
        if armed and entries:
            armed.clear()
            writing.set()
            time.sleep(0.5)
        return write(log, hard_state, entries)

    monkeypatch.setattr(LogStore, "verify_rest", verified_late)
    monkeypatch.setattr(LogStore, "write", written_slowly)
    with connect(f"embedded:{folder}", timeout=8) as client:
        client.put("a", b"1")
        armed.append(True)
        # This put must be acknowledged without a later append, within the timeout of 8 s.
        client.put("b", b"2")
