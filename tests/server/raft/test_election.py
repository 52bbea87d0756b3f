from __future__ import annotations

import pytest

from chaos.explore.etcd_node import LOCAL_APPEND_THREAD, EtcdNode
from raftstate.errors import InvariantError
from raftstate.server.raft.conf_change import encode_conf_change
from raftstate.server.raft.election import TRANSFER_CONTEXT, handle_vote_request
from raftstate.server.raft.errors import ProposalDropped
from raftstate.server.raft.roles import ROLE_CHANGES, Role, check_change
from raftstate.server.raft.types import (
    ConfChange,
    ConfChangeType,
    ConfState,
    Entry,
    HardState,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
)
from tests.server.raft.damaged_storage import DamagedStorage
from tests.server.raft.nodes import ELECTION_TICKS, build, elected, entry, leading, stored, work


def vote_request(
    kind: MessageType = MessageType.VOTE, *, term: int, index: int = 0, log_term: int = 0, from_: int = 2
) -> Message:
    return Message(kind, to=1, from_=from_, term=term, index=index, log_term=log_term)


def tick_until_campaign(node: EtcdNode) -> int:
    for ticks in range(1, 3 * ELECTION_TICKS):
        node.tick()
        if node.raft.state is not Role.FOLLOWER:
            return ticks
    raise AssertionError(f"no campaign within {ticks} ticks")


def test_a_follower_campaigns_after_its_timeout_and_asks_every_voter() -> None:
    node = build(stored((1, 1)))
    assert ELECTION_TICKS <= tick_until_campaign(node) < 2 * ELECTION_TICKS
    assert work(node) == [
        Message(MessageType.VOTE, to=2, from_=1, term=2, index=2, log_term=1),
        Message(MessageType.VOTE, to=3, from_=1, term=2, index=2, log_term=1),
    ]


def with_uncommitted_change() -> EtcdNode:
    """A node without a leader in term 1. Its entry 2 demotes node 3."""
    storage, change = stored((1,)), encode_conf_change(ConfChange(ConfChangeType.ADD_LEARNER_NODE, 3))
    storage.append([Entry(2, 1, change.type, change.data)])
    return build(storage)


@pytest.mark.case(140)
@pytest.mark.parametrize(("commit", "commit_term", "learns"), [(2, 1, True), (2, 2, False), (3, 1, False)])
def test_a_vote_request_commits_a_change_only_if_the_logs_match(
    commit: int, commit_term: int, learns: bool
) -> None:
    node = with_uncommitted_change()
    request = vote_request(MessageType.PRE_VOTE, term=5, index=commit, log_term=commit_term)
    request.commit, request.commit_term = commit, commit_term
    node.step(request)
    assert (node.raft.raft_log.committed, node.raft.term) == ((2, 4) if learns else (0, 1))


def pre_vote_with_commit() -> Message:
    request = vote_request(MessageType.PRE_VOTE, term=2, index=2, log_term=1)
    request.commit, request.commit_term = 2, 1
    return request


def test_vote_requests_name_the_last_committed_entry() -> None:
    node = build(stored((1, 1, 3), hard_state=HardState(3, 0, 2)), commit_in_votes=True)
    node.campaign()
    assert [(each.commit, each.commit_term) for each in work(node)] == [(2, 1)] * 2


def test_a_follower_that_learns_of_a_commit_keeps_its_election_timer() -> None:
    node = with_uncommitted_change()
    node.tick()
    node.step(pre_vote_with_commit())
    assert (node.raft.raft_log.committed, node.raft.election_elapsed) == (2, 1)


def test_a_node_with_a_leader_takes_no_commit_from_a_vote_request() -> None:
    node = with_uncommitted_change()
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=3, term=1))
    node.step(pre_vote_with_commit())
    assert (node.raft.raft_log.committed, node.raft.lead) == (0, 3)


def test_a_node_that_cannot_read_the_committed_entries_still_votes() -> None:
    storage = DamagedStorage()
    storage.apply_snapshot(stored().snapshot())
    storage.append([entry(1, 1), entry(2, 1)])
    storage.set_hard_state(HardState(term=1))
    node = build(storage)
    storage.damaged = {1}
    node.step(pre_vote_with_commit())
    assert node.raft.raft_log.committed == 0
    assert [(each.type, each.reject) for each in work(node)] == [(MessageType.PRE_VOTE_RESP, False)]


def test_vote_requests_wait_until_the_candidate_s_log_is_durable() -> None:
    node = build(stored((1,)))
    node.step(Message(MessageType.APP, to=1, from_=2, term=1, index=1, log_term=1, entries=[entry(2, 1)]))
    node.campaign()
    assert node.raft.messages == []
    assert [each.to for each in node.raft.messages_after_append if each.type is MessageType.VOTE] == [2, 3]


def test_a_refusal_of_an_older_term_ends_a_campaign_among_the_old_voters() -> None:
    node = with_uncommitted_change()
    node.campaign()
    node.step(Message(MessageType.PRE_VOTE_RESP, to=1, from_=3, term=1, reject=True, commit=2, commit_term=1))
    raft = node.raft
    assert (raft.raft_log.committed, raft.state, raft.term, raft.vote) == (2, Role.FOLLOWER, 2, 1)


def test_a_follower_that_hears_two_leaders_of_one_term_stops() -> None:
    node = build(stored((1,)))
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=2))
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=3, term=3))
    with pytest.raises(InvariantError, match="node 1: both 3 and 2 lead term 3"):
        node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=3))


@pytest.mark.parametrize("kind", [MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP])
def test_a_leader_that_hears_another_one_of_its_term_stops(kind: MessageType) -> None:
    node = elected()
    with pytest.raises(InvariantError, match="node 1: both 1 and 3 lead term"):
        node.step(Message(kind, to=1, from_=3, term=node.raft.term))


def test_the_random_source_spreads_the_timeouts_over_the_whole_range() -> None:
    node = build()
    timeouts = set()
    for _ in range(300):
        node.campaign()
        timeouts.add(node.raft.randomized_election_ticks)
        work(node)
    assert timeouts == set(range(ELECTION_TICKS, 2 * ELECTION_TICKS))


def test_with_pre_vote_the_term_rises_only_after_a_quorum_promised_its_votes() -> None:
    node = build(stored((1,)), pre_vote=True)
    node.campaign()
    assert (node.raft.state, node.raft.term) == (Role.PRE_CANDIDATE, 1)
    assert work(node) == [
        Message(MessageType.PRE_VOTE, to=2, from_=1, term=2, index=1, log_term=1),
        Message(MessageType.PRE_VOTE, to=3, from_=1, term=2, index=1, log_term=1),
    ]
    node.step(Message(MessageType.PRE_VOTE_RESP, to=1, from_=3, term=2))
    assert (node.raft.state, node.raft.term) == (Role.CANDIDATE, 2)
    assert work(node) == [
        Message(MessageType.VOTE, to=2, from_=1, term=2, index=1, log_term=1),
        Message(MessageType.VOTE, to=3, from_=1, term=2, index=1, log_term=1),
    ]


@pytest.mark.parametrize(
    ("answers", "role"),
    [
        ({2: True}, Role.LEADER),
        ({2: False}, Role.CANDIDATE),
        ({2: False, 3: False}, Role.FOLLOWER),
        ({2: False, 3: True}, Role.LEADER),
    ],
)
def test_an_election_is_decided_by_a_quorum(answers: dict[int, bool], role: Role) -> None:
    node = build()
    node.campaign()
    work(node)
    for voter, granted in answers.items():
        node.step(Message(MessageType.VOTE_RESP, to=1, from_=voter, term=1, reject=not granted))
    assert (node.raft.state, node.raft.term) == (role, 1)


def test_a_repeated_vote_counts_once() -> None:
    node = build(stored(voters=(1, 2, 3, 4, 5)))
    node.campaign()
    work(node)
    for _ in range(3):
        node.step(Message(MessageType.VOTE_RESP, to=1, from_=2, term=1))
    assert node.raft.state is Role.CANDIDATE


@pytest.mark.case(1)
@pytest.mark.case(2)
def test_a_vote_is_sent_only_after_one_write_has_stored_both_its_term_and_the_vote() -> None:
    node = build(async_storage_writes=True)
    node.step(vote_request(term=7))
    granted = Message(MessageType.VOTE_RESP, to=2, from_=1, term=7)
    ready = node.ready()
    assert ready.hard_state == HardState(term=7, vote=2, commit=0)
    assert ready.must_sync
    assert ready.messages == [
        Message(
            MessageType.STORAGE_APPEND, to=LOCAL_APPEND_THREAD, from_=1, term=7, vote=2, responses=[granted]
        )
    ]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("others", [(), (2, 3)])
def test_a_candidate_leads_only_when_its_own_vote_is_durable(others: tuple[int, ...], is_late: bool) -> None:
    node = build(stored(voters=(1, *others)), async_storage_writes=True)
    node.campaign()
    write = node.ready().messages[-1]
    if is_late:
        node.raft.become_pre_candidate()
    for voter in others:
        node.step(Message(MessageType.VOTE_RESP, to=1, from_=voter, term=node.raft.term))
    assert node.raft.lead == 0
    (own_vote,) = write.responses
    node.step(own_vote)
    assert node.raft.state is Role.LEADER


@pytest.mark.parametrize(
    ("index", "log_term", "granted"),
    [(2, 2, True), (1, 3, True), (3, 2, True), (1, 2, False), (9, 1, False)],
)
def test_a_vote_goes_only_to_a_candidate_whose_log_is_at_least_as_up_to_date(
    index: int, log_term: int, granted: bool
) -> None:
    node = build(stored((1, 2)))
    node.step(vote_request(term=5, index=index, log_term=log_term))
    assert work(node) == [Message(MessageType.VOTE_RESP, to=2, from_=1, term=5, reject=not granted)]
    assert node.raft.vote == (2 if granted else 0)


def test_a_node_votes_once_a_term_even_after_a_restart() -> None:
    storage = stored()
    node = build(storage)
    node.step(vote_request(term=1, from_=2))
    work(node)
    restarted = build(storage)
    restarted.step(vote_request(term=1, from_=3))
    restarted.step(vote_request(term=1, from_=2))
    assert work(restarted) == [
        Message(MessageType.VOTE_RESP, to=3, from_=1, term=1, reject=True),
        Message(MessageType.VOTE_RESP, to=2, from_=1, term=1),
    ]


@pytest.mark.case(24)
def test_a_pre_vote_of_a_lower_term_is_refused_with_the_higher_one() -> None:
    node = build(stored((1,), hard_state=HardState(term=5)), pre_vote=True)
    node.step(vote_request(MessageType.PRE_VOTE, term=3, index=9, log_term=2))
    assert work(node) == [Message(MessageType.PRE_VOTE_RESP, to=2, from_=1, term=5, reject=True)]


@pytest.mark.case(24)
def test_a_pre_candidate_that_is_behind_in_term_adopts_the_term_that_refused_it() -> None:
    node = build(stored((1,)), pre_vote=True)
    node.campaign()
    work(node)
    node.step(Message(MessageType.PRE_VOTE_RESP, to=1, from_=2, term=5, reject=True))
    assert (node.raft.state, node.raft.term, node.raft.vote) == (Role.FOLLOWER, 5, 0)


@pytest.mark.case(25)
def test_a_pre_candidacy_changes_nothing_in_the_storage() -> None:
    storage = stored((1,), hard_state=HardState(term=1, vote=3, commit=1))
    node = build(storage, pre_vote=True)
    node.campaign()
    work(node)
    restarted = build(storage, pre_vote=True)
    raft = restarted.raft
    assert (raft.state, raft.term, raft.vote, raft.raft_log.committed) == (Role.FOLLOWER, 1, 3, 1)


@pytest.mark.case(25)
def test_a_node_without_pre_vote_answers_the_pre_votes_of_those_that_have_it() -> None:
    node = build(stored((1,)), pre_vote=False)
    node.step(vote_request(MessageType.PRE_VOTE, term=2, index=1, log_term=1))
    assert work(node) == [Message(MessageType.PRE_VOTE_RESP, to=2, from_=1, term=2)]
    assert (node.raft.term, node.raft.vote) == (1, 0)


@pytest.mark.case(25)
def test_with_pre_vote_an_older_leader_is_told_the_newer_term() -> None:
    """Otherwise the old leader would never learn of the new term, because with pre-vote no node asks it for a
    vote in that term."""
    node = build(stored((1,), hard_state=HardState(term=5)), pre_vote=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    assert work(node) == [Message(MessageType.APP_RESP, to=2, from_=1, term=5)]


@pytest.mark.case(26)
def test_a_pre_candidate_no_longer_has_a_leader() -> None:
    node = build(pre_vote=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    assert node.raft.lead == 2
    work(node)
    node.campaign()
    assert (node.raft.state, node.raft.lead) == (Role.PRE_CANDIDATE, 0)
    with pytest.raises(ProposalDropped):
        node.propose(b"x")
    work(node)
    node.step(vote_request(MessageType.PRE_VOTE, term=2, from_=3))
    assert work(node) == [Message(MessageType.PRE_VOTE_RESP, to=3, from_=1, term=2)]


@pytest.mark.case(26)
def test_a_follower_keeps_its_leader_while_others_ask_for_pre_votes() -> None:
    node = build(pre_vote=True, check_quorum=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    work(node)
    node.step(vote_request(MessageType.PRE_VOTE, term=2, from_=3))
    assert (node.raft.lead, node.raft.term, work(node)) == (2, 1, [])


@pytest.mark.case(27)
def test_a_leader_that_hears_from_no_quorum_steps_down() -> None:
    node = leading(check_quorum=True)
    for _ in range(2 * ELECTION_TICKS):
        node.tick()
    assert (node.raft.state, node.raft.lead, node.raft.term) == (Role.FOLLOWER, 0, 1)


@pytest.mark.case(27)
def test_one_answering_peer_of_two_keeps_a_leader_in_office() -> None:
    node = leading(check_quorum=True)
    for _ in range(5 * ELECTION_TICKS):
        node.tick()
        node.step(Message(MessageType.HEARTBEAT_RESP, to=1, from_=2, term=1))
    assert node.raft.state is Role.LEADER


VALID = [
    Message(MessageType.APP, to=1, from_=2, term=1),
    Message(MessageType.HEARTBEAT, to=1, from_=2, term=1),
    Message(MessageType.SNAP, to=1, from_=2, term=1, snapshot=Snapshot()),
    vote_request(term=1),
    vote_request(term=2),
]


@pytest.mark.case(28)
@pytest.mark.parametrize("message", VALID, ids=lambda message: f"{message.type.name} of term {message.term}")
def test_a_message_from_the_leader_or_a_granted_vote_resets_the_election_timer(message: Message) -> None:
    node = build(stored(hard_state=HardState(term=1)))
    for _ in range(ELECTION_TICKS - 1):
        node.tick()
    node.step(message)
    assert node.raft.election_elapsed == 0


@pytest.mark.case(28)
@pytest.mark.parametrize(
    "message",
    [
        Message(MessageType.APP, to=1, from_=2, term=2),
        Message(MessageType.HEARTBEAT, to=1, from_=2, term=2),
        Message(MessageType.SNAP, to=1, from_=2, term=2, snapshot=Snapshot()),
        vote_request(term=2),
        vote_request(term=3),
        vote_request(MessageType.PRE_VOTE, term=4, index=9, log_term=3),
        Message(MessageType.APP_RESP, to=1, from_=2, term=3, index=1),
        Message(MessageType.HEARTBEAT_RESP, to=1, from_=2, term=3),
        Message(MessageType.READ_INDEX, to=1, from_=2, entries=[entry(0, 0)]),
    ],
    ids=lambda message: f"{message.type.name} of term {message.term}",
)
def test_no_other_message_resets_the_election_timer(message: Message) -> None:
    """These are messages from old leaders and refused candidates, pre-votes, and answers without a
    request."""
    node = build(stored((3,)))
    for _ in range(ELECTION_TICKS - 1):
        node.tick()
    node.step(message)
    assert node.raft.election_elapsed == ELECTION_TICKS - 1


@pytest.mark.case(18)
@pytest.mark.parametrize("kind", [MessageType.VOTE, MessageType.PRE_VOTE])
def test_a_removed_node_does_not_disturb_followers_that_hear_their_leader(kind: MessageType) -> None:
    node = build(check_quorum=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    work(node)
    node.step(vote_request(kind, term=9, index=9, log_term=9, from_=7))
    assert (node.raft.term, node.raft.lead, work(node)) == (1, 2, [])


def test_a_candidate_that_the_leader_itself_has_chosen_gets_a_vote_at_once() -> None:
    node = build(check_quorum=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    work(node)
    request = vote_request(term=2, from_=3)
    request.context = TRANSFER_CONTEXT
    node.step(request)
    assert work(node) == [Message(MessageType.VOTE_RESP, to=3, from_=1, term=2)]


def test_a_follower_that_has_forgotten_its_leader_answers_pre_votes() -> None:
    node = build(check_quorum=True, pre_vote=True)
    node.step(Message(MessageType.HEARTBEAT, to=1, from_=2, term=1))
    work(node)
    node.forget_leader()
    node.step(vote_request(MessageType.PRE_VOTE, term=2, from_=3))
    assert work(node) == [Message(MessageType.PRE_VOTE_RESP, to=3, from_=1, term=2)]


def test_learners_and_strangers_do_not_campaign() -> None:
    for storage in (stored(voters=(2, 3), learners=(1,)), stored(voters=(2, 3))):
        node = build(storage)
        for _ in range(3 * ELECTION_TICKS):
            node.tick()
        assert (node.raft.state, node.raft.term, work(node)) == (Role.FOLLOWER, 0, [])


def test_learners_vote_because_they_may_have_been_promoted_without_knowing() -> None:
    node = build(stored(voters=(2, 3), learners=(1,)))
    node.step(vote_request(term=1))
    assert work(node) == [Message(MessageType.VOTE_RESP, to=2, from_=1, term=1)]


@pytest.mark.case(63)
def test_no_campaign_before_a_committed_configuration_is_applied() -> None:
    leader = leading()
    leader.propose_conf_change(ConfChange(ConfChangeType.ADD_NODE, 4))
    change = leader.raft.raft_log.unstable.entries[0]
    storage = stored((1,), hard_state=HardState(term=1, commit=2))
    storage.append([change])
    node = build(storage)
    node.campaign()
    assert node.raft.state is Role.FOLLOWER
    work(node)
    assert sorted(node.raft.tracker.progress) == [1, 2, 3, 4]
    node.campaign()
    assert node.raft.state is Role.CANDIDATE


def test_no_campaign_while_a_snapshot_is_not_durable() -> None:
    node = build()
    metadata = SnapshotMetadata(ConfState(voters=(1, 2, 3)), index=5, term=1)
    node.step(Message(MessageType.SNAP, to=1, from_=2, term=1, snapshot=Snapshot(metadata=metadata)))
    node.campaign()
    assert node.raft.state is Role.FOLLOWER
    work(node)
    node.campaign()
    assert node.raft.state is Role.CANDIDATE


def test_a_leader_of_the_same_term_ends_a_candidacy() -> None:
    node = build()
    node.campaign()
    work(node)
    node.step(Message(MessageType.APP, to=1, from_=3, term=1, entries=[entry(1, 1)]))
    assert (node.raft.state, node.raft.lead) == (Role.FOLLOWER, 3)
    assert work(node) == [Message(MessageType.APP_RESP, to=3, from_=1, term=1, index=1)]


def test_a_new_leader_appends_an_empty_entry_and_sends_it() -> None:
    node = build(stored((1,)))
    node.campaign()
    work(node)
    node.step(Message(MessageType.VOTE_RESP, to=1, from_=2, term=2))
    first = entry(2, 2)
    assert work(node) == [
        Message(MessageType.APP, to=2, from_=1, term=2, index=1, log_term=1, entries=[first]),
        Message(MessageType.APP, to=3, from_=1, term=2, index=1, log_term=1, entries=[first]),
    ]


def test_campaigning_as_leader_changes_nothing() -> None:
    node = elected()
    node.campaign()
    assert (node.raft.state, node.raft.term, node.has_ready()) == (Role.LEADER, 1, False)


@pytest.mark.parametrize("old", list(Role))
@pytest.mark.parametrize("new", list(Role))
def test_only_the_listed_role_changes_are_allowed(old: Role, new: Role) -> None:
    legal = {
        Role.FOLLOWER: "FPC",
        Role.PRE_CANDIDATE: "FPC",
        Role.CANDIDATE: "FPCL",
        Role.LEADER: "F",
    }[old]
    assert (new in ROLE_CHANGES[old]) == (new.name[0] in legal)
    if new.name[0] not in legal:
        with pytest.raises(InvariantError, match=f"a {old.name} can't become a {new.name}"):
            check_change(1, 1, old, new)


@pytest.mark.parametrize(
    ("has_led", "reject", "role"),
    [(False, False, Role.LEADER), (False, True, Role.PRE_CANDIDATE), (True, False, Role.PRE_CANDIDATE)],
)
def test_a_late_vote_wins_an_election_but_never_twice(has_led: bool, reject: bool, role: Role) -> None:
    raft = build(stored((1, 1))).raft
    raft.become_candidate()
    raft.step(Message(MessageType.VOTE_RESP, to=1, from_=1, term=2))
    raft.become_pre_candidate()
    if has_led:
        raft.step(Message(MessageType.VOTE_RESP, to=1, from_=2, term=2))
        raft.become_follower(2, 0)
    raft.become_pre_candidate()
    raft.step(Message(MessageType.PRE_VOTE_RESP, to=1, from_=2, term=3))  # a promise is no vote
    raft.step(Message(MessageType.VOTE_RESP, to=1, from_=3, term=2, reject=reject))
    assert (raft.state, raft.term) == (role, 2)


def test_a_follower_cannot_be_made_leader() -> None:
    with pytest.raises(InvariantError, match="a FOLLOWER can't become a LEADER"):
        build().raft.become_leader()


def test_a_node_that_may_not_campaign_never_stands_for_election_but_still_votes() -> None:
    node = build(stored((1, 1)))
    node.raft.may_campaign = False
    with pytest.raises(AssertionError, match="no campaign"):
        tick_until_campaign(node)
    node.campaign()
    node.step(Message(MessageType.TIMEOUT_NOW, to=1, from_=2, term=1))
    assert (node.raft.state, work(node)) == (Role.FOLLOWER, [])
    node.step(vote_request(term=2, index=2, log_term=1))
    assert [message.reject for message in work(node)] == [False]
    node.raft.may_campaign = True
    tick_until_campaign(node)


def test_a_vote_for_another_term_than_the_present_one_stops_the_node() -> None:
    node = build(stored((1,)))
    # The term gate of `step` lets no such request through.
    with pytest.raises(InvariantError, match="a vote for term 3 given in term 1"):
        handle_vote_request(node.raft, vote_request(term=3, index=1, log_term=1))
