"""Mutants of the core that `python -m chaos explore` must catch."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        171,
        "a vote leaves before it is durable",
        Edit(
            "raftstate/server/raft/raft.py",
            "in _AFTER_APPEND_TYPES:",
            "in _AFTER_APPEND_TYPES and (kind is not MessageType.VOTE_RESP or message.to == self.id):",
        ),
        caught_by="test_elections_are_safe",
    ),
    Mutant(
        172,
        "a follower acknowledges entries before they are durable",
        Edit(
            "raftstate/server/raft/raft.py",
            "in _AFTER_APPEND_TYPES:",
            "in _AFTER_APPEND_TYPES and (kind is not MessageType.APP_RESP or message.to == self.id):",
        ),
        caught_by="test_elections_are_safe",
    ),
    Mutant(
        173,
        "a leader counts its own copy before it is durable",
        Edit(
            "raftstate/server/raft/raft.py",
            "        self.send(Message(MessageType.APP_RESP, to=self.id, index=last))",
            "        self.tracker.progress[self.id].maybe_update(last)",
        ),
        caught_by="test_elections_are_safe",
    ),
    Mutant(
        174,
        "late votes outlast their election",
        Edit(
            "raftstate/server/raft/raft.py",
            "        self.late_votes = None\n        self.raft_log",
            "        self.raft_log",
        ),
        caught_by="test_late_votes_are_safe",
    ),
    Mutant(
        175,
        "a leader commits an entry of an earlier term by counting its copies",
        Edit(
            "raftstate/server/raft/replication.py",
            "raft.tracker.committed(), raft.term)",
            "raft.tracker.committed(), raft.raft_log.term_or_zero(raft.tracker.committed()))",
        ),
        caught_by="test_commits_are_safe",
    ),
    Mutant(
        176,
        "any follower's question confirms its own read",
        Edit(
            "raftstate/server/raft/reads.py",
            "and is_quorum_with(raft, message.from_)",
            "and message.from_ != NONE",
        ),
        caught_by="test_reads_are_fresh",
    ),
    Mutant(
        177,
        "a new leader serves reads before its first commit",
        Edit(
            "raftstate/server/raft/reads.py", "if log.term_or_zero(log.committed) == raft.term:", "if True:"
        ),
        caught_by="test_reads_are_fresh",
    ),
    Mutant(
        178,
        "a vote request commits entries of a log that differs",
        Edit(
            "raftstate/server/raft/election.py",
            "log.match_term(message.commit, message.commit_term)",
            "message.commit <= log.last_index()",
        ),
        caught_by="test_members_leave_safely",
    ),
    Mutant(
        179,
        "a node campaigns before it has applied a committed change",
        Edit("raftstate/server/raft/election.py", " or _has_unapplied_conf_change(raft):", ":"),
        caught_by="test_voters_change_safely",
    ),
    Mutant(
        180,
        "a candidate goes on after it has learned of a change",
        Edit(
            "raftstate/server/raft/election.py",
            "if raft.state is not Role.FOLLOWER or sender_term > raft.term:",
            "if False:",
        ),
        caught_by="test_members_leave_safely",
    ),
    Mutant(
        181,
        "a snapshot replaces a log that already has its last entry",
        Edit(
            "raftstate/server/raft/reconfigure.py",
            "if log.match_term(metadata.index, metadata.term):",
            "if False:",
        ),
        caught_by="test_snapshots_are_safe",
    ),
)
