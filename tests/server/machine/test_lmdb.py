"""The machine with LMDB has the same rows as in memory, and they survive closing."""

from __future__ import annotations

from pathlib import Path

from chaos.sim.world.memory_tables import MemoryTables
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.hot_rows import read_sums
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.state.state import StateStore
from tests.server.machine.program import CONF_STATES, PROGRAM
from tests.server.machine.rig import CLUSTER, MEMBERS, recount


def rows(tables: ReadTables) -> dict[str, dict[bytes, bytes]]:
    return {table.name: dict(tables.scan(table)) for table in Table}


def test_the_machine_writes_and_answers_the_same_over_lmdb_as_in_memory(tmp_path: Path) -> None:
    memory = MemoryTables()
    Machine.bootstrap(memory, CLUSTER, MEMBERS)
    expected = Machine(memory).apply(memory, PROGRAM, CONF_STATES)
    store = StateStore.create(tmp_path, 64 << 20)
    with store.write() as tables:
        Machine.bootstrap(tables, CLUSTER, MEMBERS)
    results = []
    for start in range(0, len(PROGRAM), 2):
        with store.read() as committed:
            machine = Machine(committed)
        with store.write() as tables:
            results += machine.apply(tables, PROGRAM[start : start + 2], CONF_STATES)
    assert results == expected
    with store.read() as committed:
        assert rows(committed) == memory.dump()
        assert Reader(committed).range(b"k", None) == Reader(memory).range(b"k", None)
        assert recount(committed) == read_sums(committed)
    store.checkpoint(machine.applied_index)
    store.close(clean=True)
    store = StateStore.open(tmp_path)
    with store.read() as committed:
        assert Machine(committed).digest == machine.digest
    store.close(clean=True)
