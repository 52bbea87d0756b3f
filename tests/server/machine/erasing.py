"""Sweeps a machine, and searches its tables for the remains of erased keys."""

from __future__ import annotations

from chaos.sim.world.memory_tables import MemoryTables
from raftstate.server.machine.rows.tables import Table
from tests.server.machine.rig import Rig

MARK = b"7Yq-secret-"


def sweep_all(rig: Rig) -> None:
    while rig.machine.sweep_pending:
        with rig.tables.write() as tables:
            rig.machine.sweep(tables, 100)


def rows_with(tables: MemoryTables, wanted: bytes = MARK) -> list[tuple[str, bytes]]:
    """Return the rows that have these bytes in their key or their value."""
    return [
        (table.name, key)
        for table in Table
        for key, row in tables.scan(table)
        if wanted in key or wanted in row
    ]
