"""Tests each invariant with good histories, and with the smallest bad one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import chaos.invariants
from chaos.invariants import Violation
from chaos.invariants.appends import ROUNDS_MAX, Appends
from chaos.invariants.atomicity import check_atomicity
from chaos.invariants.campaigns import Campaigns
from chaos.invariants.commit_monotonic import CommitMonotonic
from chaos.invariants.commit_quorum import CommitQuorum
from chaos.invariants.configuration_in_use import ConfigurationInUse
from chaos.invariants.configuration_safety import ConfigurationSafety
from chaos.invariants.durable_promises import DurablePromises
from chaos.invariants.election_safety import ElectionSafety
from chaos.invariants.exactly_once import check_exactly_once
from chaos.invariants.forwards import Forwards
from chaos.invariants.leader_completeness import LeaderCompleteness
from chaos.invariants.leader_stickiness import LeaderStickiness
from chaos.invariants.leadership import (
    DISTRUSTED_NS_MAX,
    HUNG_NS_MAX,
    TRANSFER_NS_MAX,
    UNHEARD_NS_MAX,
    Leadership,
)
from chaos.invariants.leases import SPARED_NS, Leases
from chaos.invariants.log_matching import LogMatching
from chaos.invariants.membership_changes import MembershipChanges
from chaos.invariants.progress import Progress
from chaos.invariants.read_index import ReadIndex
from chaos.invariants.serials import Serials
from chaos.invariants.session_reads import Known, SessionReads
from chaos.invariants.snapshot_gap import SnapshotGap
from chaos.invariants.state_machine_safety import StateMachineSafety
from chaos.invariants.views import Pair, Views
from chaos.invariants.watches import Change, check_watch

ROOT = Path(__file__).parents[3]
MS = 1_000_000


def test_all_invariants_are_documented_and_used() -> None:
    folder = Path(chaos.invariants.__file__).parent
    modules = {file.stem for file in folder.glob("*.py")} - {"__init__"}
    listed = re.findall(r"^    (\w+)  ", str(chaos.invariants.__doc__), re.MULTILINE)
    assert set(listed) == modules
    simulator = "".join(file.read_text("utf-8") for file in (ROOT / "chaos" / "sim").rglob("*.py"))
    assert [module for module in sorted(modules) if f"chaos.invariants.{module} " not in simulator] == []


def test_a_working_majority_serves_in_time_and_a_retry_does_not_restart_the_wait() -> None:
    progress = Progress(term=3, write_s=0.2)
    progress.asked("a read", 0)
    progress.asked("a write", 0)
    progress.served("a read")
    progress.asked("a write", 9_000 * MS)
    progress.check(13_000 * MS, 3)
    with pytest.raises(Violation, match=r"a write has waited for over 13\.0 s"):
        progress.check(13_001 * MS, 3)


def test_a_lasting_fault_causes_few_elections() -> None:
    progress = Progress(term=3, elections_max=1)
    progress.check(0, 4)
    with pytest.raises(Violation, match="has caused 2 elections; the limit is 1"):
        progress.check(0, 5)


def test_a_term_has_one_leader() -> None:
    elections = ElectionSafety()
    elections.leads(1, 1)
    elections.leads(2, 2)
    with pytest.raises(Violation, match="node 1 has won term 1 twice"):
        elections.leads(1, 1)
    with pytest.raises(Violation, match="nodes 2 and 3 both lead term 2"):
        elections.leads(3, 2)


def test_entries_with_the_same_index_and_term_and_their_predecessors_are_equal() -> None:
    logs = LogMatching()
    logs.stored(1, 1, 1, 0, b"a")
    logs.stored(1, 2, 1, 1, b"b")
    logs.stored(2, 2, 2, 1, b"c")  # entries of another term may differ
    logs.stored(3, 2, 1, None, b"b")  # the entry before is compacted, so its term is unknown
    with pytest.raises(Violation, match="node 2 stored a different entry 2 of term 1"):
        logs.stored(2, 2, 1, 1, b"x")
    with pytest.raises(Violation, match="after one of term 3; elsewhere it follows one of term 1"):
        logs.stored(3, 2, 1, 3, b"b")


def test_an_unknown_term_of_the_entry_before_is_learned_later() -> None:
    logs = LogMatching()
    logs.stored(1, 5, 2, None, b"a")
    logs.stored(2, 5, 2, 1, b"a")
    with pytest.raises(Violation, match="log_matching"):
        logs.stored(3, 5, 2, 2, b"a")


def test_a_leader_has_all_committed_entries() -> None:
    leaders = LeaderCompleteness()
    leaders.committed(5, 2)
    leaders.leads(1, 3, 5, lambda _: 2)
    leaders.leads(1, 3, 9, lambda _: None)  # compacted
    leaders.leads(2, 1, 0, lambda _: None)  # a leader of an earlier term may lack the entry
    with pytest.raises(Violation, match="with a log up to 4; 5 is committed"):
        leaders.leads(2, 3, 4, lambda _: 2)
    with pytest.raises(Violation, match="holds entry 5 of term 1; that of term 2 was committed"):
        leaders.leads(2, 3, 6, lambda _: 1)


def test_nodes_apply_the_same_entries_and_reach_the_same_digest() -> None:
    states = StateMachineSafety()
    states.applied(1, 1, 1, 0xA)
    states.applied(2, 1, 1, 0xA)
    with pytest.raises(Violation, match="applied entry 1 of term 2; another node one of term 1"):
        states.applied(3, 1, 2, 0xA)
    with pytest.raises(Violation, match="digest 000000000000000b after entry 1"):
        states.applied(3, 1, 1, 0xB)


def test_a_commit_index_goes_back_only_at_a_restart() -> None:
    commits = CommitMonotonic()
    commits.saw(1, 1, 7)
    commits.saw(1, 1, 7)
    commits.saw(1, 2, 3)
    with pytest.raises(Violation, match="went back from commit index 3 to 2"):
        commits.saw(1, 2, 2)


def test_successive_configurations_have_common_voters() -> None:
    configurations = ConfigurationSafety(((1, 2, 3), ()))
    configurations.applied(1, 5, ((1, 2, 3, 4), ()))
    configurations.applied(2, 5, ((1, 2, 3, 4), ()))
    configurations.applied(1, 9, ((2, 5, 6), (1, 2, 3, 4)))
    configurations.applied(1, 10, ((2, 5, 6), ()))
    with pytest.raises(Violation, match="another node uses"):
        configurations.applied(3, 5, ((1, 2, 3), ()))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (((1, 2, 3), ()), ((1, 4, 5), ())),
        (((1, 2, 3, 4), ()), ((3, 5), ())),
        (((1, 2, 3), (4, 5, 6)), ((7, 8, 9), ())),
    ],
)
def test_configurations_without_common_voters_are_found_in_any_order(first, second) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(Violation, match="without a common voter"):
        ConfigurationSafety(first).applied(1, 5, second)
    later = ConfigurationSafety(first)
    later._at[9] = second
    with pytest.raises(Violation, match="without a common voter"):
        later.applied(1, 5, first)


def test_writes_are_applied_once_or_never() -> None:
    check_exactly_once([b"a", b"b", b"u"], done={b"a", b"b"}, never={b"c"})
    with pytest.raises(Violation, match="the write of b'a' was done 2 times"):
        check_exactly_once([b"a", b"a"], done={b"a"}, never=set())
    with pytest.raises(Violation, match="1 acknowledged writes are lost, b'b' among them"):
        check_exactly_once([b"a"], done={b"a", b"b"}, never=set())
    with pytest.raises(Violation, match="1 writes that were refused were done, b'c' among them"):
        check_exactly_once([b"c"], done=set(), never={b"c"})


def test_a_client_never_reads_an_older_version_of_a_key() -> None:
    reads = SessionReads()
    reads.wrote(1, b"k", 7)
    reads.read(1, b"k", reads.known(1, b"k"), 7, 9)
    reads.read(2, b"k", reads.known(2, b"k"), 3, 9)
    reads.read(1, b"other", reads.known(1, b"other"), 0, 9)
    with pytest.raises(Violation, match="client 1 read b'k' as of revision 6; it had seen 7 before"):
        reads.read(1, b"k", reads.known(1, b"k"), 6, 9)


def test_a_client_never_reads_a_value_that_it_has_deleted() -> None:
    reads = SessionReads()
    reads.wrote(1, b"k", 5)
    reads.deleted(1, b"k", 7)
    reads.read(1, b"k", reads.known(1, b"k"), 0, 9)
    reads.read(2, b"k", reads.known(2, b"k"), 5, 9)
    with pytest.raises(Violation, match="client 1 read b'k' as of revision 7; it had deleted it at 7 before"):
        reads.read(1, b"k", reads.known(1, b"k"), 7, 9)
    reads.read(1, b"k", reads.known(1, b"k"), 8, 9)
    reads.check([])


def test_a_read_may_miss_changes_that_the_client_saw_after_its_start() -> None:
    reads = SessionReads()
    known = reads.known(1, b"k")
    reads.wrote(1, b"k", 9)
    reads.read(1, b"k", known, 5, 9)
    assert reads.known(1, b"k") == Known(9)


def test_a_key_that_a_client_has_seen_disappears_only_by_a_deletion() -> None:
    reads = SessionReads()
    reads.read(1, b"never", Known(), 0, 9)
    reads.read(1, b"k", Known(7), 0, 9)
    reads.check([(7, b"k", b"v"), (8, b"k", None), (9, b"k", b"w")])
    for deleted in (6, 10):  # 10: after the read
        with pytest.raises(Violation, match="client 1 found no b'k'; it had seen it as of revision 7"):
            reads.check([(7, b"k", b"v"), (deleted, b"k", None)])


CHANGES: list[Change] = [(2, b"a", b"1"), (3, b"b", b"2"), (4, b"a", b"3")]


def test_a_view_shows_exactly_one_revision() -> None:
    changes: list[Change] = [*CHANGES, (4, b"b", None), (5, b"x", b"4")]
    views = Views()
    views.saw("r", b"", 0, 1, [])
    views.saw("r", b"", 0, 3, [Pair(b"a", b"1", 2), Pair(b"b", b"2", 3)])
    views.saw("r", b"a", 0, 5, [Pair(b"a", b"3", 4)])
    views.check(changes)
    for revision, pairs in (
        (4, [Pair(b"a", b"1", 2), Pair(b"b", b"2", 3)]),
        (4, [Pair(b"a", b"3", 4), Pair(b"b", b"2", 3)]),
        (4, [Pair(b"a", b"3", 3)]),
        (2, []),
    ):
        views = Views()
        views.saw("r", b"", 0, revision, pairs)
        with pytest.raises(Violation, match=f"r shows {len(pairs)} keys as of revision {revision}"):
            views.check(changes)


def test_a_view_is_not_older_than_required() -> None:
    views = Views()
    views.shown(10, 3)
    views.shown(20, 5)
    views.shown(30, 4)
    assert [views.floor(at) for at in (9, 10, 19, 20, 99)] == [0, 3, 3, 5, 5]
    with pytest.raises(Violation, match="r shows revision 4, but must show at least 5"):
        views.saw("r", b"", 5, 4, [])


def test_a_transaction_is_applied_completely_or_not_at_all() -> None:
    changes: list[Change] = [(2, b"a", b"1"), (2, b"b", b"2"), (3, b"a", b"3"), (4, b"b", b"4")]
    check_atomicity(changes, [(b"1", b"2"), (b"8", b"9")])
    for torn in ((b"3", b"4"), (b"3", b"9")):
        with pytest.raises(Violation, match="atomicity: a transaction was to write"):
            check_atomicity(changes, [torn])


def test_a_watch_gets_each_change_once_and_in_order() -> None:
    check_watch("w", CHANGES, CHANGES)
    for told, wrong in (
        (CHANGES[:2], r"w: 2 events of 3; \(4, b'a', b'3'\) is missing"),
        ([*CHANGES, (5, b"x", b"")], "was never made"),
        ([CHANGES[0], CHANGES[0], *CHANGES[1:]], r"event 1 is \(2, b'a', b'1'\), and the change was \(3"),
        ([CHANGES[1], CHANGES[0], CHANGES[2]], "event 0 is"),
        ([CHANGES[0], CHANGES[2]], "event 1 is"),
    ):
        with pytest.raises(Violation, match=wrong):
            check_watch("w", CHANGES, told)


def test_the_lowest_serial_is_never_held_back() -> None:
    serials = Serials()
    serials.held_back("s", 5, 4, 9)
    with pytest.raises(Violation, match="serial 4 is held back at entry 9, and is the lowest of s"):
        serials.held_back("s", 4, 4, 9)


def test_a_lease_lasts_its_full_time_after_its_renewal_was_sent() -> None:
    leases = Leases(drift=0.0)
    leases.renewed(1, 1_000 * MS, 2_000)
    with pytest.raises(Violation, match=r"lease 1 ended 1\.0 ms too early"):
        leases.ended(1, 2_999 * MS, 1, 9)
    leases.ended(1, 3_000 * MS, 1, 9)
    leases.renewed(2, 0, 1_000)
    leases.given_up(2)
    leases.ended(2, 1, 1, 9)
    drifting = Leases(drift=0.04)
    drifting.renewed(1, 0, 1_040)
    drifting.ended(1, 1_000 * MS, 1, 9)


def test_a_new_or_resumed_leader_ends_no_lease_before_it_has_read_its_sockets() -> None:
    leases = Leases(drift=0.0)
    leases.spare(1, 10_000 * MS, last_index=7)
    leases.ended(1, 10_100 * MS, 1, 7)  # the end of this lease was in its log already
    leases.ended(2, 10_100 * MS, 2, 9)  # the end of this lease came from another leader
    with pytest.raises(Violation, match="leader 1 ends lease 3 100 ms after it became leader or resumed"):
        leases.ended(3, 10_100 * MS, 1, 8)
    leases.ended(4, 10_000 * MS + SPARED_NS, 1, 8)
    leases.ended(1, 10_100 * MS, 1, 8)  # another node applies the same entry


def test_a_new_leader_may_end_a_lease_that_has_used_up_its_grace_but_a_pause_uses_up_none() -> None:
    leases = Leases(drift=0.0)
    for lease, sent_ms in ((1, 4_000), (2, 6_000), (3, 4_000)):
        leases.renewed(lease, sent_ms * MS, 2_000)
    leases.spare(1, 10_000 * MS, last_index=7)
    leases.ended(1, 10_100 * MS, 1, 8)
    with pytest.raises(Violation, match="leader 1 ends lease 2 100 ms after"):
        leases.ended(2, 10_100 * MS, 1, 8)
    leases.spare(2, 10_000 * MS, last_index=7, paused_ns=3_000 * MS)
    with pytest.raises(Violation, match="leader 2 ends lease 3 100 ms after"):
        leases.ended(3, 10_100 * MS, 2, 8)


def test_a_lone_member_owes_a_lease_its_grace_once() -> None:
    leases = Leases(drift=0.0)
    for lease, sent_ms in ((1, 6_000), (2, 7_000)):
        leases.renewed(lease, sent_ms * MS, 2_000)
    leases.spare(1, 10_000 * MS, last_index=7)
    leases.ended(1, 10_100 * MS, 1, 8, is_alone=True)
    with pytest.raises(Violation, match="leader 1 ends lease 2 100 ms after"):
        leases.ended(2, 10_100 * MS, 1, 8, is_alone=True)


def test_a_vote_is_on_disk_before_it_is_sent() -> None:
    promises = DurablePromises()
    promises.voted(1, 2, 5, 5, 2)
    promises.voted(1, 2, 5, 6, 0)  # a later term is on disk: no other vote of term 5 can follow
    for term, vote in ((4, 2), (5, 0), (5, 3)):
        with pytest.raises(Violation, match=rf"node 1 votes for 2 in term 5; .* term {term}, vote {vote}"):
            promises.voted(1, 2, 5, term, vote)


def test_applied_entries_are_in_the_log_on_disk() -> None:
    promises = DurablePromises()
    promises.applied(1, 5, 5)
    with pytest.raises(Violation, match="node 1 has applied entry 6; its log holds entries up to 5 on disk"):
        promises.applied(1, 6, 5)


def acknowledge(**changed: int | None) -> None:
    facts: dict[str, int | None] = {"durable_term": 3, "durable_index": 9, "held_term": 2, "sent_term": 2}
    facts["first_damaged"] = None
    DurablePromises().acknowledged(1, 8, 3, **(facts | changed))  # type: ignore[arg-type]


def test_acknowledged_entries_are_on_disk_and_equal_to_the_leader_s() -> None:
    acknowledge()
    acknowledge(held_term=None)
    acknowledge(sent_term=None)
    for changed in ({"durable_index": 7}, {"durable_term": 2}):
        with pytest.raises(Violation, match="node 1 acknowledges entry 8 in term 3; its disk holds"):
            acknowledge(**changed)
    with pytest.raises(Violation, match="which has term 1 in its log and term 2 in the leader's"):
        acknowledge(held_term=1)
    acknowledge(first_damaged=9)
    for first_damaged in (8, 3):
        with pytest.raises(
            Violation, match=f"acknowledges entry 8, but knows that {first_damaged} is damaged"
        ):
            acknowledge(first_damaged=first_damaged)


def test_reports_of_writes_from_earlier_terms_are_ignored() -> None:
    promises = DurablePromises()
    promises.believes(1, written_in=3, term=3, moved=True)
    promises.believes(1, written_in=2, term=3, moved=False)
    with pytest.raises(Violation, match="node 1 in term 3 treats entries as durable after a write of term 2"):
        promises.believes(1, written_in=2, term=3, moved=True)


def test_a_follower_commits_and_acknowledges_only_verified_entries() -> None:
    appends = Appends()
    appends.took(2, verified=7, committed=3, now_committed=7, acknowledged=[7])
    appends.took(2, verified=2, committed=5, now_committed=5, acknowledged=[5])  # an append that arrives late
    appends.took(2, verified=7, committed=3, now_committed=3, acknowledged=[])
    with pytest.raises(Violation, match="node 2 commits up to 8 after an append that only verified up to 7"):
        appends.took(2, verified=7, committed=3, now_committed=8, acknowledged=[7])
    with pytest.raises(Violation, match="node 2 acknowledges 9 after an append that only verified up to 7"):
        appends.took(2, verified=7, committed=3, now_committed=7, acknowledged=[9])


def test_the_last_common_entry_is_found_in_few_rounds() -> None:
    appends = Appends()
    for _ in range(ROUNDS_MAX):
        appends.backed_off(1, 5, 2)
        appends.backed_off(1, 5, 3)
    appends.accepted(1, 5, 3)
    appends.backed_off(1, 5, 3)
    appends.backed_off(1, 6, 2)
    with pytest.raises(Violation, match=f"leader 1 of term 5 has gone back {ROUNDS_MAX + 1} times .* node 2"):
        appends.backed_off(1, 5, 2)


def test_candidates_have_no_leader_and_older_terms_are_answered() -> None:
    campaigns = Campaigns()
    campaigns.stands(1, 4, 0)
    with pytest.raises(Violation, match="node 1 is a candidate after term 4, but follows node 3"):
        campaigns.stands(1, 4, 3)
    campaigns.met_older_term(1, 2, "PRE_VOTE", 5, 4, told=True)
    with pytest.raises(
        Violation, match="node 1 of term 5 does not tell its term to node 2, which sent a PRE_VOTE of term 4"
    ):
        campaigns.met_older_term(1, 2, "PRE_VOTE", 5, 4, told=False)
    with pytest.raises(Violation, match="a VOTE restarted the election timer of node 1"):
        campaigns.put_off(1, "VOTE")


def test_a_leader_begins_a_membership_change_only_when_it_is_safe() -> None:
    changes = MembershipChanges()
    changes.begins(1, 5, 5, (1, 2, 3), {1, 3})
    with pytest.raises(Violation, match=r"leader 1 of term 5 .* knows to be committed is of term 4"):
        changes.begins(1, 5, 4, (1, 2, 3), {1, 2, 3})
    with pytest.raises(Violation, match=r"a change to voters \[1, 2\], but has only heard from \[1\] lately"):
        changes.begins(1, 5, 5, (1, 2), {1, 3})


def test_a_learner_is_promoted_only_after_it_has_caught_up() -> None:
    changes = MembershipChanges()
    changes.promotes(1, 4, match=20, held=21, committed=30, behind_max=10)
    with pytest.raises(Violation, match="leader 1 gives node 4 a vote, which is 11 entries behind"):
        changes.promotes(1, 4, match=20, held=21, committed=31, behind_max=10)
    with pytest.raises(Violation, match="assumes that it has entries up to 20; it has them up to 3"):
        changes.promotes(1, 4, match=20, held=3, committed=30, behind_max=10)


def test_the_log_is_kept_while_a_snapshot_is_sent() -> None:
    snapshots = SnapshotGap()
    snapshots.kept(1, needed_from=7, boundary=7)
    with pytest.raises(Violation, match="node 1 sends a snapshot as of 7, but its log only begins after 8"):
        snapshots.kept(1, needed_from=7, boundary=8)


def test_a_read_sees_all_entries_that_were_committed_at_its_start() -> None:
    reads = ReadIndex()
    reads.confirmed(1, committed=7, applied=7)
    with pytest.raises(Violation, match="a state that has applied 6; entries up to 7 were committed"):
        reads.confirmed(1, committed=7, applied=6)
    reads.claims(1, 7, 7)
    with pytest.raises(Violation, match="node 1 claims to have applied 8; its state has applied 7"):
        reads.claims(1, 8, 7)


def test_a_write_is_forwarded_once() -> None:
    forwards = Forwards()
    first, second = [b"x"], [b"x"]
    forwards.sent(1, 10, first)
    forwards.sent(1, 11, second)
    with pytest.raises(Violation, match="node 1 forwards a write as 12, and has already forwarded it as 10"):
        forwards.sent(1, 12, first)


def test_a_serial_makes_one_change_and_none_after_it_was_given_up() -> None:
    serials = Serials()
    serials.answered("a", 1, 5, 9)
    serials.answered("a", 1, 5, 12)  # the stored answer
    serials.answered("b", 1, 6, 13)
    serials.given_up("a", 1, 14)  # the serial ran before this
    serials.answered("a", 1, 5, 15)
    with pytest.raises(Violation, match="serial 1 makes revision 7 at entry 16; it made 5 before"):
        serials.answered("a", 1, 7, 16)
    serials.given_up("a", 2, 17)
    with pytest.raises(Violation, match="serial 2 runs at entry 18; it was given up at 17"):
        serials.answered("a", 2, 8, 18)


def test_a_leader_that_distrusts_its_state_stops_leading() -> None:
    leadership = Leadership()
    leadership.shows(1, 0, distrusted=True)
    leadership.shows(1, DISTRUSTED_NS_MAX, distrusted=True)
    leadership.shows(1, DISTRUSTED_NS_MAX + 1, distrusted=False)
    leadership.shows(1, DISTRUSTED_NS_MAX + 2, distrusted=True)
    leadership.shows(1, 2 * DISTRUSTED_NS_MAX + 2, distrusted=True)
    with pytest.raises(Violation, match="node 1 leads with a state that it does not trust, for over 3 s"):
        leadership.shows(1, 2 * DISTRUSTED_NS_MAX + 3, distrusted=True)


def test_a_leader_commits_only_with_a_quorum_and_an_entry_of_its_term() -> None:
    disks = {(1, 7): 3, (2, 7): 3, (3, 7): 2, (4, 7): 3, (5, 7): 1}

    def holds(node: int, index: int, term: int) -> bool:
        return disks.get((node, index)) == term

    CommitQuorum().led(1, 3, [(6, 2), (7, 3)], ((1, 2, 3), ()), holds)
    CommitQuorum().led(1, 3, [(7, 3)], ((1, 2, 3), (2, 4, 5)), holds)
    with pytest.raises(Violation, match=r"on disk at \[1\], not a quorum of \[1, 3, 5\]"):
        CommitQuorum().led(1, 3, [(7, 3)], ((1, 3, 5), ()), holds)
    with pytest.raises(Violation, match=r"on disk at \[1\], not a quorum of \[1, 3, 5\]"):
        CommitQuorum().led(1, 3, [(7, 3)], ((1, 2, 3), (1, 3, 5)), holds)
    with pytest.raises(Violation, match="commits entry 7 of term 2 as leader of term 3"):
        CommitQuorum().led(1, 3, [(7, 2)], ((1, 2, 3), ()), lambda *_: True)


def test_followers_commit_the_leaders_entries_and_committed_entries_stay() -> None:
    commits = CommitQuorum()
    commits.led(1, 3, [(6, 2), (7, 3)], ((1,), ()), lambda *_: True)
    commits.followed(2, 6, 2)
    commits.followed(2, 7, None)
    commits.followed(2, 3, 1)  # older than all entries that the invariant knows
    for index, term in ((8, 3), (7, 2)):
        with pytest.raises(Violation, match=f"node 2 treats entry {index} of term {term} as committed"):
            commits.followed(2, index, term)
    commits.removed(2, 7, 2)
    commits.removed(2, 8, 3)
    with pytest.raises(Violation, match="node 2 removes entry 7 of term 3, which is committed"):
        commits.removed(2, 7, 3)


def test_a_leader_without_a_quorum_steps_down_in_time() -> None:
    heard = {2: 50 * MS, 3: 0}
    voters = ((1, 2, 3), ())
    Leadership().leads(1, 50 * MS + UNHEARD_NS_MAX - 1, 0, heard, voters)
    Leadership().leads(1, 60 * MS + UNHEARD_NS_MAX, 70 * MS, heard, voters)  # it became leader only at 70 ms
    Leadership().leads(1, 1 << 60, 0, {}, ((1,), ()))
    with pytest.raises(Violation, match=r"node 1 leads, but has only heard from \[1\] of \[1, 2, 3\]"):
        Leadership().leads(1, 50 * MS + UNHEARD_NS_MAX, 0, heard, voters)
    with pytest.raises(Violation, match=r"from \[1\] of \[1, 3, 4\]"):
        Leadership().leads(1, UNHEARD_NS_MAX, 0, heard, ((1, 2, 3), (1, 3, 4)))


def test_a_transfer_ends_in_time_and_a_leader_whose_disk_hangs_steps_down() -> None:
    leadership = Leadership()
    leadership.hands_over(1, 0, 4, 2)
    leadership.hands_over(1, TRANSFER_NS_MAX, 4, 2)
    leadership.hands_over(1, TRANSFER_NS_MAX + 1, 4, 3)  # another transfer
    leadership.hands_over(1, TRANSFER_NS_MAX + 2, 4, 0)
    leadership.hands_over(1, TRANSFER_NS_MAX + 3, 4, 3)
    with pytest.raises(Violation, match=r"transferring leadership of term 4 to 3 for 2.0 s"):
        leadership.hands_over(1, 2 * TRANSFER_NS_MAX + 4, 4, 3)
    leadership.writes(1, HUNG_NS_MAX)
    with pytest.raises(Violation, match=r"node 1 leads, but its log write has taken 3.0 s"):
        leadership.writes(1, HUNG_NS_MAX + 1)


def test_a_node_that_hears_from_its_leader_votes_for_nobody() -> None:
    stickiness = LeaderStickiness()
    stickiness.granted(1, 2, 5)
    stickiness.asked(1, 2, 5, 3)
    with pytest.raises(Violation, match="node 1 votes for 2 in term 5, although it hears leader 3"):
        stickiness.granted(1, 2, 5)
    stickiness.granted(1, 2, 6)
    stickiness.asked(1, 2, 5, 0)  # the node is asked again after it has lost its leader
    stickiness.granted(1, 2, 5)
    stickiness.asked(1, 2, 5, 3)  # it is asked a third time before its vote is sent
    stickiness.granted(1, 2, 5)


def test_a_node_uses_the_configuration_that_its_state_has_applied() -> None:
    configurations = ConfigurationInUse()
    configurations.goes_by(1, ((1, 2), ()), ((1, 2), ()))
    with pytest.raises(Violation, match="uses voters"):
        configurations.goes_by(1, ((1, 2, 3), ()), ((1, 2), ()))
    configurations.appended(1, 9, [9])
    with pytest.raises(
        Violation, match=r"appends a membership change at 9 before it has applied those at \[7\]"
    ):
        configurations.appended(1, 9, [7, 9])
    configurations.campaigns(1, [])
    with pytest.raises(Violation, match=r"campaigns before it has applied the changes at \[4\]"):
        configurations.campaigns(1, [4])
    configurations.configuration_changed(1, (1, 2), (1, 2))
    with pytest.raises(Violation, match=r"node 1 uses \(1,\) after a change that results in \(1, 2\)"):
        configurations.configuration_changed(1, (1, 2), (1,))


def test_the_common_digest_at_an_index_is_available() -> None:
    states = StateMachineSafety()
    states.applied(1, 1, 1, 0xA)
    assert states.digest(1) == 0xA
    assert states.digest(2) is None
