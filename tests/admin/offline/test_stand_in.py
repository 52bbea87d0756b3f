"""Without its sessions' rows, a replay never runs a command twice."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from raftstate.admin.offline.salvage import stand_in
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Batch, Cancel, Close, Envelope, Item, Register, SessionId
from raftstate.server.raft.types import Entry, EntryType

SESSION = SessionId(1, 7)
REGISTER = Register(7, 0)


def put(serial: int) -> Batch:
    commands = [{"serial": serial, "put": {"key": b"k"}}]
    return Batch(CommandBatch(session={"index": 1, "nonce": 7}, commands=commands).SerializeToString())


@pytest.mark.parametrize(
    ("before", "is_replayed"),
    [
        ([REGISTER, put(1)], True),
        ([REGISTER, put(2)], False),
        ([REGISTER, Cancel(SESSION, 2)], False),
        ([REGISTER, Close(SESSION)], False),
        ([None, put(1)], False),
        ([REGISTER, None], False),
    ],
)
def test_a_command_is_replayed_only_if_the_log_shows_that_it_is_new(
    before: list[Item | None], is_replayed: bool
) -> None:
    entries = {
        index: Entry(
            index=index, term=1, type=EntryType.NORMAL, data=msgspec.msgpack.encode(Envelope(0, 0, [item]))
        )
        for index, item in enumerate([*before, put(2)], 1)
        if item is not None
    }
    state = SimpleNamespace(rows={table: {} for table in Table}, meta=None, applied_index=2)
    _, replayed = stand_in.for_replay(state, {}, stand_in.record(state, {}, 1), entries)
    assert list(replayed) == [3] * is_replayed
