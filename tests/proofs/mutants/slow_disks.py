"""Mutants of elections, leaders and followers with slow or hung disks."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        145,
        "a candidate ignores the votes that come after its timeout",
        Edit("raftstate/server/raft/candidate.py", "if raft.late_votes is None:", "if True:"),
        caught_by="test_one_election_is_enough_with_slow_disks_in_the_majority",
    ),
    Mutant(
        146,
        "a voter promises its next vote while the present one waits for its disk",
        Edit(
            "raftstate/server/node/consensus/inbox.py",
            "if kind in _PRE_VOTES and driver.pending_vote.ignores(message):",
            "if False:",
        ),
        caught_by="test_one_election_is_enough_with_slow_disks_in_the_majority",
    ),
    Mutant(
        147,
        "a slow leader hands over to a node that is no faster",
        Edit(
            "raftstate/server/node/consensus/stalls.py",
            "has_more and FASTER_FACTOR * report.log_write_ns < log_stalled_ns",
            "has_more",
        ),
        caught_by="test_a_leader_stays_if_all_disks_are_slow",
    ),
    Mutant(
        148,
        "a leader gives up although no election can do without its hung disk",
        Edit(
            "raftstate/server/node/consensus/leadership.py",
            "if stalled_ns and not self._can_be_spared(answering):",
            "if False:",
        ),
        caught_by="test_a_leader_whose_disk_the_majority_needs_stays_and_confirms_reads",
    ),
    Mutant(
        149,
        "a leader that applies nothing keeps its lead",
        Edit(
            "raftstate/server/node/consensus/leadership.py",
            "if not stalled_ns and not stalls.is_apply_stalled:",
            "if not stalled_ns:",
        ),
        caught_by="test_a_leader_that_can_t_apply_hands_over",
    ),
    Mutant(
        150,
        "a follower with a hung disk keeps its watches",
        Edit("raftstate/server/node/local_service.py", "if self.driver.stalls.why_stuck:", "if False:"),
        caught_by="test_a_client_goes_on_while_its_node_s_disk_hangs",
    ),
    Mutant(
        151,
        "followers send their clients away although the leader is no further",
        Edit(
            "raftstate/server/node/consensus/stalls.py",
            "heartbeat.applied_index or self._driver.committed_index",
            "self._driver.committed_index",
        ),
        caught_by="test_a_long_apply_on_all_nodes_is_no_alarm",
    ),
    Mutant(
        152,
        "a pause of the process counts as a hung disk",
        Edit("raftstate/server/node/consensus/disk_meter.py", "self._watched_ns + step_ns", "now_ns"),
        caught_by="test_a_pause_is_not_blamed_on_the_disk",
    ),
    Mutant(
        159,
        "the votes of the others elect a node that has not stored its term",
        Edit("raftstate/server/raft/candidate.py", "if raft.id not in votes:", "if not votes:"),
        caught_by="test_a_node_sends_no_entries_of_a_term_that_a_crash_would_let_it_win_again",
    ),
    Mutant(
        160,
        "members have a fixed time to store a probe, however slow the quorum is",
        Edit(
            "raftstate/server/node/members/membership.py",
            "        if view.commit_index < waiting.probe_index:\n",
            "",
        ),
        caught_by="test_a_voter_is_removed_although_all_disks_are_slow",
    ),
    Mutant(
        161,
        "a successor that is still writing counts as one that has declined",
        Edit("raftstate/server/node/members/membership.py", "view.match.get(id, index) < index", "False"),
        caught_by="test_a_voter_is_removed_although_all_disks_are_slow",
    ),
    Mutant(
        162,
        "a vote request names entries that a crash can take away",
        Edit("raftstate/server/raft/raft.py", "and self.raft_log.unstable.entries:", "and False:"),
        caught_by="test_votes_for_a_log_that_a_crash_has_shortened_elect_nobody",
    ),
    Mutant(
        163,
        "a leader demotes itself on the strength of the probe before its failed handover",
        Edit(
            "raftstate/server/node/members/membership.py",
            "waiting.skips_handover = True\n            waiting.probe_index = None",
            "waiting.skips_handover = True",
        ),
        caught_by="test_a_leader_keeps_its_vote_if_its_successor_s_disk_hangs_after_the_probe",
    ),
    Mutant(
        164,
        "a slow leader steps down for a voter that would decline",
        Edit(
            "raftstate/server/node/consensus/stalls.py",
            "if not (report.may_lead or disk_hangs or self.apply_hangs):",
            "if False:",
        ),
        caught_by="test_a_slow_leader_stays_if_the_only_fast_voter_may_not_lead",
    ),
    Mutant(
        165,
        "a leader that applies slowly hands over to any voter that is ahead",
        Edit("raftstate/server/node/consensus/stalls.py", "return is_quicker and report", "return report"),
        caught_by="test_a_leader_stays_if_all_nodes_apply_slowly_until_only_it_hangs",
    ),
    Mutant(
        166,
        "a node that can't apply stands for election as early as any last resort",
        Edit(
            "raftstate/server/node/consensus/leadership.py",
            "APPLY_STALLED_FACTOR = 4",
            "APPLY_STALLED_FACTOR = 1",
        ),
        caught_by="test_a_node_that_can_t_apply_lets_voters_with_slow_logs_win_the_election",
    ),
)
