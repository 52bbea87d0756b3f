"""The core with log records that its storage can't read."""

from __future__ import annotations

import random

import pytest

from chaos.explore.etcd_node import EtcdNode
from raftstate.server.raft.config import Config
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.log import RaftLog
from raftstate.server.raft.replication import broadcast_append
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import ConfState, Entry, HardState, Message, MessageType
from tests.server.raft.damaged_storage import DamagedStorage


def storage_of(terms: list[int], damaged: set[int], commit: int = 0) -> DamagedStorage:
    storage = DamagedStorage()
    storage.append([Entry(index, term) for index, term in enumerate(terms, 1)])
    storage.set_hard_state(HardState(max(terms), 0, commit))
    storage.damaged = damaged
    return storage


def log_of(terms: list[int], damaged: set[int], commit: int = 0) -> RaftLog:
    log = RaftLog(storage_of(terms, damaged))
    log.commit_to(commit)
    return log


def append(log: RaftLog, index: int, term: int, terms: list[int]) -> int | None:
    entries = [Entry(index + 1 + place, each) for place, each in enumerate(terms)]
    return log.maybe_append(index, term, entries, 0)


def terms_of(log: RaftLog) -> list[int]:
    return [entry.term for entry in log.unstable.entries]


@pytest.mark.case(8)
@pytest.mark.case(61)
def test_unreadable_entries_before_a_matching_one_are_kept() -> None:
    log = log_of([1, 1, 1, 1, 1], {2, 3})
    assert append(log, 1, 1, [1, 1, 1]) == 4
    assert log.last_index() == 5
    assert terms_of(log) == []
    # The term of the last entry is known, so it can be compared.
    log = log_of([1, 1, 1, 1, 1], {4, 5})
    assert append(log, 3, 1, [1, 1, 1]) == 6
    assert (log.unstable.offset, terms_of(log)) == (6, [1])


def test_unreadable_entries_before_a_conflicting_one_are_replaced_with_it() -> None:
    log = log_of([1, 1, 1, 1, 1], {3, 4})
    assert append(log, 2, 1, [2, 2, 2]) == 5
    assert (log.unstable.offset, terms_of(log)) == (3, [2, 2, 2])
    # Committed entries stay, even if they can't be read.
    log = log_of([1, 1, 1, 1, 1], {3, 4}, commit=3)
    assert append(log, 2, 1, [1, 2, 2]) == 5
    assert (log.unstable.offset, terms_of(log)) == (4, [2, 2])


def test_an_append_of_a_higher_term_than_the_entry_behind_unreadable_ones_conflicts_with_them() -> None:
    log = log_of([1, 1, 1, 1, 1], {2, 3})
    assert append(log, 1, 1, [2, 2]) == 3
    assert (log.unstable.offset, log.last_index(), terms_of(log)) == (2, 3, [2, 2])


def test_an_append_that_can_t_be_compared_with_unreadable_entries_changes_nothing() -> None:
    log = log_of([1, 1, 1, 1, 1], {2, 3, 4})
    with pytest.raises(Damaged):
        append(log, 1, 1, [1, 1])
    with pytest.raises(Damaged):
        append(log, 3, 1, [1])
    assert (log.last_index(), terms_of(log)) == (5, [])


@pytest.mark.case(7)
def test_an_unreadable_entry_commits_nothing() -> None:
    log = log_of([1, 1, 1], {2})
    assert not log.maybe_commit(2, 1)
    assert log.maybe_commit(3, 1)


def raw_node(storage: DamagedStorage, applied: int = 0) -> EtcdNode:
    state = storage.initial_state()[0]
    storage.initial_state = lambda: (state, ConfState(voters=(1, 2, 3)))  # type: ignore[method-assign]
    return EtcdNode(
        Config(
            id=1,
            storage=storage,
            random=random.Random(1),
            election_ticks=10,
            heartbeat_ticks=1,
            applied=applied,
            max_message_bytes=1 << 20,
        ),
        async_storage_writes=True,
    )


def test_a_ready_that_failed_because_of_damage_can_be_requested_again() -> None:
    node = raw_node(storage_of([1, 1, 1, 1], {3}, commit=4))
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    with pytest.raises(Damaged):
        node.ready()
    node.raft.raft_log.readable_to = 2
    ready = node.ready()
    assert [entry.index for entry in ready.committed_entries] == [1, 2]
    append = next(message for message in ready.messages if message.type is MessageType.HEARTBEAT_RESP)
    assert append.to == 2
    assert not node.has_ready()


@pytest.mark.case(13)
def test_a_leader_sends_nothing_to_a_peer_whose_next_entry_it_can_t_read() -> None:
    storage = storage_of([1, 1, 1, 1], set(), commit=4)
    node = raw_node(storage, applied=4)
    raft = node.raft
    raft.become_candidate()
    raft.become_leader()
    node.ready()
    storage.damaged = {3}
    raft.tracker.progress[2].next = 2
    raft.tracker.progress[3].next = 5
    for peer in (2, 3):
        raft.tracker.progress[peer].match = 0
    broadcast_append(raft)
    assert raft.state is Role.LEADER
    assert [(message.to, message.index) for message in raft.messages] == [(3, 4)]
    assert raft.tracker.progress[2].next == 2


def test_a_log_is_stuck_at_an_unreadable_entry_until_the_other_nodes_commit_it() -> None:
    log = RaftLog(storage_of([1, 1, 1, 1], {3}))
    log.commit_to(2)
    assert not log.is_stuck
    log.readable_to = 2
    assert log.is_stuck
    log.commit_to(3)  # the other nodes have committed entry 3
    assert not log.is_stuck
