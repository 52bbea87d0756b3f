"""Mutants of the cases about the log and the vote."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        1,
        "a vote for another node is sent before term and vote are written",
        Edit(
            "raftstate/server/raft/raft.py",
            "        if kind in _AFTER_APPEND_TYPES:\n",
            "        if kind in _AFTER_APPEND_TYPES and (\n"
            "            kind is not MessageType.VOTE_RESP or message.to == self.id\n"
            "        ):\n",
        ),
        caught_by="test_a_vote_is_sent_only_after_one_write_has_stored_both_its_term_and_the_vote",
    ),
    Mutant(
        2,
        "a new term is written first, and its vote only with the next write",
        Edit(
            "raftstate/server/raft/rawnode.py",
            "ready.hard_state = HardState(raft.term, raft.vote, log.committed)\n",
            "vote = raft.vote if raft.term == hard.term else NONE\n"
            "            ready.hard_state = HardState(raft.term, vote, log.committed)\n",
        ),
        caught_by="test_a_vote_is_sent_only_after_one_write_has_stored_both_its_term_and_the_vote",
    ),
    Mutant(
        3,
        "a sole voter commits entries while they are still being written (etcd#14370)",
        Edit(
            "raftstate/server/raft/raft.py",
            "        self.send(Message(MessageType.APP_RESP, to=self.id, index=last))\n",
            "        self.send(Message(MessageType.APP_RESP, to=self.id, index=last))\n"
            "        if self.tracker.is_singleton():\n"
            "            self.tracker.progress[self.id].maybe_update(last)\n"
            "            self.raft_log.maybe_commit(last, term)\n"
            "            self.raft_log.applies_unstable = True\n",
        ),
        caught_by="test_a_single_node_commits_its_first_entry_and_a_proposal_only_when_each_is_durable",
    ),
    Mutant(
        4,
        "a new leader counts its own copy of its first entry before that is durable (openraft#1125)",
        Edit(
            "raftstate/server/raft/raft.py",
            "    def _change_role",
            "        own.maybe_update(self.raft_log.last_index())\n"
            "        self.raft_log.maybe_commit(self.tracker.committed(), self.term)\n\n"
            "    def _change_role",
        ),
        caught_by="test_a_new_leader_does_not_count_its_first_entry_before_it_is_durable",
    ),
    Mutant(
        5,
        "a leader counts its own copy of a proposal before that is durable",
        Edit(
            "raftstate/server/raft/leader.py",
            '            "propose again later"\n        )\n    replication.broadcast_append(raft)\n',
            '            "propose again later"\n        )\n'
            "    raft.tracker.progress[raft.id].maybe_update(raft.raft_log.last_index())\n"
            "    replication.maybe_commit(raft)\n"
            "    replication.broadcast_append(raft)\n",
        ),
        caught_by="test_a_leader_does_not_count_its_own_copy_before_it_is_durable",
    ),
    Mutant(
        6,
        "after a failed write, the log's view in memory is ahead of the disk (hashicorp/raft#429)",
        Edit(
            "raftstate/server/storage/log/transactions.py",
            "                change(txn)\n",
            "                change(txn)\n                self._meta, self._hard_state = meta, hard_state\n",
        ),
        caught_by="test_a_later_write_does_not_build_on_a_failed_one",
    ),
    Mutant(
        7,
        "an entry is committed once a quorum has it, even from an earlier term (Raft paper, figure 8)",
        Edit(
            "raftstate/server/raft/log.py",
            "bool(term) and index > self.committed and self.match_term(index, term)\n",
            "bool(term) and index > self.committed\n",
        ),
        caught_by="test_an_entry_of_an_earlier_term_commits_only_with_one_of_the_present_term",
    ),
    Mutant(
        8,
        "an append replaces all entries from its first one on, even if they match (databend#3914)",
        Edit(
            "raftstate/server/raft/log.py",
            "        conflict = self._find_conflict(entries)\n",
            "        conflict = self._find_conflict(entries)\n"
            "        if not conflict and entries and entries[0].index > self.committed:\n"
            "            conflict = entries[0].index\n",
        ),
        caught_by="test_a_repeated_or_late_append_keeps_the_entries_behind_it",
    ),
    Mutant(
        9,
        "a follower also commits entries beyond the last one that the append verified",
        Edit(
            "raftstate/server/raft/log.py",
            "        self.commit_to(min(committed, last))\n",
            "        self.commit_to(min(committed, self.last_index()))\n",
        ),
        caught_by="test_the_commit_index_goes_no_further_than_the_last_entry_this_append_verified",
    ),
    Mutant(
        10,
        "a follower also acknowledges entries beyond the last one that the append verified",
        Edit(
            "raftstate/server/raft/follower.py",
            "to=message.from_, index=last))\n",
            "to=message.from_, index=log.last_index()))\n",
        ),
        caught_by="test_an_acknowledgement_covers_only_the_entries_that_the_append_verified",
    ),
    Mutant(
        186,
        "the first acknowledgement of a peer commits an entry, without a quorum",
        Edit(
            "raftstate/server/raft/leader.py",
            "index > raft.raft_log.committed and replication.maybe_commit(raft):",
            "replication.maybe_commit(raft) or (not own and raft.raft_log.maybe_commit(index, raft.term)):",
        ),
        caught_by="test_an_entry_commits_only_when_a_quorum_has_acknowledged_it",
    ),
    Mutant(
        11,
        "the report of a finished write has no term, so one from an earlier term counts too (ABA race)",
        Edit(
            "raftstate/server/raft/rawnode.py",
            "if report.index and report.term == raft.term:",
            "if report.index:",
        ),
        caught_by="test_a_report_of_a_write_from_an_earlier_term_is_ignored",
    ),
    Mutant(
        12,
        "a request is answered with the result of another leader's entry at the same index",
        Edit(
            "raftstate/server/node/consensus/writes/proposals.py",
            "            elif term == entry.term:\n"
            "                for request, result in zip(requests, entry.items, strict=False):\n",
            "            elif entry.items:\n"
            "                for request, result in zip(requests, entry.items, strict=False):\n",
        ),
        caught_by="test_a_write_whose_index_another_leader_filled_was_never_applied",
    ),
    Mutant(
        13,
        "a leader skips an entry that it can't read, and sends the next ones (openraft#1795)",
        Edit(
            "raftstate/server/raft/replication.py",
            "            entries = log.entries_from(progress.next, raft.max_message_bytes)\n",
            "            try:\n"
            "                entries = log.entries_from(progress.next, raft.max_message_bytes)\n"
            "            except (Unavailable, Damaged):\n"
            "                entries = log.entries_from(progress.next + 1, raft.max_message_bytes)\n",
        ),
        caught_by="test_a_leader_that_cannot_read_its_own_log_sends_nothing_and_resumes_later",
    ),
    Mutant(
        14,
        "the last common entry of two logs is searched entry by entry, not term by term",
        Edit(
            "raftstate/server/raft/log.py",
            "            if our_term <= term:\n",
            "            if our_term <= term or guess < index:\n",
        ),
        caught_by="test_a_follower_with_a_long_conflicting_tail_catches_up_in_few_rounds",
    ),
)
