"""A store that has never had a key can go on at a higher revision."""

from __future__ import annotations

import pytest

from raftstate.errors import OutOfRangeError
from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import LONG_SINCE, Code
from raftstate.server.machine.verify import check_state
from tests.server.machine import rig as r

HIGH = 10**12


def raising(serial: int, revision: int = HIGH) -> Command:
    return Command(serial=serial, raise_revision={"revision": revision})


def sweep(rig: r.Rig) -> None:
    while rig.machine.sweep_pending:
        rig.machine.sweep(rig.tables, 100)
    check_state(rig.tables)


def test_the_store_goes_on_there_and_its_history_is_whole() -> None:
    rig = r.Rig(LONG_SINCE)
    found = rig.write(r.compact(1, 1), raising(2), r.put(3, b"k"), r.put(4, b"k"))
    assert [found[serial].revision for serial in (2, 3, 4)] == [HIGH, HIGH + 1, HIGH + 2]
    sweep(rig)
    assert Reader(rig.tables).get(b"k", revision=HIGH) is None
    with pytest.raises(OutOfRangeError, match="compacted"):
        Reader(rig.tables).get(b"k", revision=HIGH - 1)
    rig.write(r.compact(1, HIGH + 2))
    sweep(rig)
    assert rig.tables.count(Table.CHANGES) == 1


@pytest.mark.parametrize("before", [[r.put(1, b"k")], [r.put(1, b"k"), r.delete(2, b"k")], [raising(1, 5)]])
def test_a_store_in_use_refuses(before: list[Command]) -> None:
    rig = r.Rig(LONG_SINCE)
    assert r.codes(rig.write(*before, raising(9)))[9] is Code.FAILED_PRECONDITION
    assert rig.machine.revision < HIGH


@pytest.mark.parametrize("revision", [0, 1, (1 << 62) + 1])
def test_a_revision_out_of_its_limits_is_invalid(revision: int) -> None:
    assert r.codes(r.Rig(LONG_SINCE).write(raising(1, revision))) == {1: Code.INVALID}


def test_it_takes_machine_version_7() -> None:
    assert r.codes(r.Rig(machine_version=6).write(raising(1))) == {1: Code.UNIMPLEMENTED}
