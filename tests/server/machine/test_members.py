"""Member records follow the configuration and the changes' own records."""

from __future__ import annotations

import msgspec

from raftstate.server.machine.types import Member, MemberChange
from raftstate.server.raft.conf_change import LEAVE_JOINT, encode_conf_change
from raftstate.server.raft.types import ConfChangeV2, ConfState
from tests.server.machine.rig import MEMBERS, Rig

THREE = ConfState(voters=(1, 2, 3))
N4 = Member(4, 1, "n4", "127.0.0.1:7104", "127.0.0.1:7004", promote=True)


def change(rig: Rig, state: ConfState, *records: Member, context: bytes | None = None) -> bytes:
    """Apply a membership entry that leads to `state`; return the digest after it, in hexadecimal."""
    raw = msgspec.msgpack.encode(MemberChange(list(records))) if context is None else context
    made = encode_conf_change(ConfChangeV2(context=raw))
    entry = msgspec.structs.replace(made, index=rig.machine.applied_index + 1, term=1)
    with rig.tables.write() as tables:
        [result] = rig.machine.apply(tables, [entry], {entry.index: state})
    return b"%016x" % result.digest


def names(rig: Rig) -> list[str]:
    return [member.name + " learner" * member.learner for member in rig.machine.members]


def test_a_record_appears_and_disappears_with_its_node() -> None:
    rig = Rig()
    change(rig, ConfState(voters=(1, 2, 3), learners=(4,)), N4)
    assert names(rig) == ["n1", "n2", "n3", "n4 learner"]
    change(rig, ConfState(voters=(1, 2, 3, 4)))
    assert names(rig) == ["n1", "n2", "n3", "n4"]
    change(rig, ConfState(voters=(1, 2, 4), voters_outgoing=(1, 2, 3, 4)))
    # N3 is still in the outgoing half of the joint configuration.
    assert names(rig) == ["n1", "n2", "n3", "n4"]
    left = msgspec.structs.replace(LEAVE_JOINT, index=rig.machine.applied_index + 1, term=1)
    with rig.tables.write() as tables:
        rig.machine.apply(tables, [left], {left.index: ConfState(voters=(1, 2, 4))})
    assert names(rig) == ["n1", "n2", "n4"]
    rig.reload()
    assert names(rig) == ["n1", "n2", "n4"]


def test_the_id_of_a_node_that_has_left_is_remembered() -> None:
    rig = Rig()
    assert rig.machine.last_member_id == 3
    change(rig, ConfState(voters=(1, 2, 3), learners=(4,)), N4)
    change(rig, THREE)
    rig.reload()
    assert (names(rig), rig.machine.last_member_id) == (["n1", "n2", "n3"], 4)


def test_a_record_replaces_the_one_with_its_id_and_the_record_of_a_stranger_is_ignored() -> None:
    rig = Rig()
    moved = msgspec.structs.replace(MEMBERS[1], client_address="127.0.0.1:9999", incarnation=2, learner=True)
    change(rig, THREE, moved, N4)
    assert rig.machine.members == [MEMBERS[0], msgspec.structs.replace(moved, learner=False), MEMBERS[2]]


def test_a_voter_that_is_to_become_a_learner_counts_as_one() -> None:
    rig = Rig()
    change(rig, ConfState(voters=(1, 2), voters_outgoing=(1, 2, 3), learners_next=(3,)))
    assert names(rig) == ["n1", "n2", "n3 learner"]


def test_an_undecodable_context_of_a_change_changes_no_record() -> None:
    rig = Rig()
    change(rig, THREE, context=b"\xc1garbage")
    assert rig.machine.members == MEMBERS


def test_the_digest_covers_the_records() -> None:
    moved = msgspec.structs.replace(MEMBERS[0], client_address="127.0.0.1:9999")
    assert change(Rig(), THREE, MEMBERS[0]) == change(Rig(), THREE) != change(Rig(), THREE, moved)


def test_the_records_and_digests_of_machine_version_3_never_change() -> None:
    rig = Rig(machine_version=3)
    assert change(rig, ConfState(voters=(1, 2, 3), learners=(4,)), N4) == b"d5a9d9026898bdc4"
    assert change(rig, THREE) == b"60bbde0db9922f3a"
