"""Which commands need disk space."""

from __future__ import annotations

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands.space_needs import split_by_need


def mixed() -> CommandBatch:
    batch = CommandBatch(cluster_id=7, floor=3, timeout_ms=900)
    batch.session.index = 5
    commands = batch.commands
    commands.add(serial=1).put.key = b"a"
    commands.add(serial=2).delete.key = b"a"
    commands.add(serial=3).txn.success.add().put.key = b"a"
    commands.add(serial=4).txn.failure.add().put.key = b"a"
    reading = commands.add(serial=5).txn
    reading.success.add().range.key = b"a"
    reading.failure.add().delete.key = b"a"
    commands.add(serial=6).lease_grant.ttl_ms = 1_000
    commands.add(serial=7).lease_renew.id = 1
    commands.add(serial=8).lease_revoke.id = 1
    commands.add(serial=9).compact.revision = 4
    return batch


def test_puts_and_new_leases_take_room_and_the_rest_of_the_batch_stays_the_same() -> None:
    batch = mixed()
    taking, raw, commands = split_by_need(batch.SerializeToString())
    assert taking == [1, 3, 4, 6]
    rest = CommandBatch.FromString(raw)
    kept = [command for command in batch.commands if command.serial not in taking]
    assert list(rest.commands) == kept
    assert [command.serial for command in rest.commands] == [2, 5, 7, 8, 9]
    assert commands == 5
    del batch.commands[:], rest.commands[:]
    assert rest == batch


def test_a_batch_that_takes_no_room_keeps_its_bytes() -> None:
    batch = mixed()
    del batch.commands[5:6], batch.commands[2:4], batch.commands[0:1]
    raw = batch.SerializeToString()
    taking, rest, commands = split_by_need(raw)
    assert (taking, commands) == ([], 5)
    assert rest is raw


def test_bytes_that_are_no_batch_take_no_room() -> None:
    assert split_by_need(b"\xff\xff") == ([], b"\xff\xff", 0)
