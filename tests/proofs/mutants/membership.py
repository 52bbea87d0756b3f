"""Mutants of the cases about membership changes."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        15,
        "a new leader begins a membership change before it has committed anything (Ongaro 2015)",
        Edit(
            "raftstate/server/raft/raft.py",
            "        self.pending_conf_index = self.raft_log.last_index()\n",
            "",
        ),
        Edit(
            "raftstate/server/node/members/membership.py",
            "has_committed = raft_log.term_or_zero(raft_log.applied) == raft.term\n",
            "has_committed = raft_log.last_entry_id().term == raft.term\n",
        ),
        caught_by="test_no_change_while_a_new_leader_has_earlier_entries_to_apply",
    ),
    Mutant(
        16,
        "a membership change may begin while another one is under way (as in pysyncobj)",
        Edit(
            "raftstate/server/raft/leader.py",
            "        pending = raft.pending_conf_index > raft.raft_log.applied\n",
            "        pending = False\n",
        ),
        Edit(
            "raftstate/server/node/members/membership.py",
            "raft.pending_conf_index > raft_log.applied",
            "False",
        ),
        caught_by="test_a_second_change_is_refused_until_the_first_is_applied",
    ),
    Mutant(
        17,
        "a leader uses a configuration as soon as it has appended it",
        Edit(
            "raftstate/server/raft/leader.py",
            "from raftstate.server.raft import reads, replication\n",
            "from raftstate.server.raft import reads, reconfigure, replication\n",
        ),
        Edit(
            "raftstate/server/raft/leader.py",
            '            "propose again later"\n        )\n    replication.broadcast_append(raft)\n',
            '            "propose again later"\n        )\n'
            "    for entry in entries:\n"
            "        if entry.type is not EntryType.NORMAL:\n"
            "            reconfigure.apply_conf_change(raft, decode_conf_change(entry))\n"
            "    replication.broadcast_append(raft)\n",
        ),
        caught_by="test_a_configuration_takes_effect_when_it_is_applied_and_not_when_it_is_appended",
    ),
    Mutant(
        18,
        "followers that hear from their leader still consider vote requests with a higher term",
        Edit(
            "raftstate/server/raft/raft.py",
            "            and self.election_elapsed < self.election_ticks\n",
            "            and self.election_elapsed < 0\n",
        ),
        caught_by="test_a_removed_node_does_not_disturb_followers_that_hear_their_leader",
    ),
    Mutant(
        19,
        "entries that a node acknowledged before its disk was wiped count as stored by its replacement",
        Edit(
            "raftstate/server/node/members/membership.py",
            "            progress = self._raw.raft.tracker.progress.get(id)\n"
            "            if progress is not None and progress.is_learner:\n"
            "                self._raw.restart_progress(id)\n",
            "",
        ),
        caught_by="test_a_wiped_node_comes_back_as_a_new_incarnation_and_votes_once_it_has_caught_up",
    ),
    Mutant(
        20,
        "a leader that removed itself still counts itself towards the majority",
        Edit(
            "raftstate/server/raft/reconfigure.py",
            "    raft.tracker.install(config, progress)\n    raft.peers",
            "    if raft.state is not Role.LEADER or raft.id in progress:\n"
            "        raft.tracker.install(config, progress)\n    raft.peers",
        ),
        caught_by="test_a_leader_counts_itself_until_its_own_removal_is_applied",
    ),
    Mutant(
        21,
        "a learner is promoted as soon as it replicates, however far behind it is",
        Edit(
            "raftstate/server/node/members/change_rules.py",
            "in view.replicating and match and view.commit_index - match <= PROMOTE_LAG_MAX:\n",
            "in view.replicating and match:\n",
        ),
        caught_by="test_a_learner_is_promoted_only_when_it_answers_and_has_caught_up",
    ),
    Mutant(
        22,
        "a removal is allowed if enough voters are left, even if they don't answer",
        Edit(
            "raftstate/server/node/members/change_rules.py",
            "    healthy = set(voters) & view.healthy\n",
            "    healthy = set(voters)\n",
        ),
        caught_by="test_a_removal_must_leave_a_quorum_that_answers",
    ),
    Mutant(
        23,
        "a member that installs a snapshot keeps its old configuration (nats-server#7545)",
        Edit(
            "raftstate/server/raft/reconfigure.py",
            "    log.restore(snapshot)\n    restore_configuration(raft, conf_state)\n",
            "    log.restore(snapshot)\n"
            "    if not raft.tracker.voter_nodes():\n"
            "        restore_configuration(raft, conf_state)\n",
        ),
        caught_by="test_a_member_that_missed_a_change_learns_the_configuration_from_the_snapshot",
    ),
    Mutant(
        137,
        "a voter is removed in one step, and halts while the others may still need its vote",
        Edit(
            "raftstate/server/node/members/change_rules.py",
            "voters = [id for id in ids if id in view.conf_state.voters]",
            "voters = []",
        ),
        caught_by="test_a_leaving_voter_runs_until_the_last_one_cannot_forget_the_change",
    ),
    Mutant(
        138,
        "a change of the voters is answered while a crash can make all nodes forget its commit",
        Edit(
            "raftstate/server/node/members/barrier.py",
            "self._index is None or self._index > self._driver.applied_index",
            "self._index is None",
        ),
        caught_by="test_a_promotion_is_answered_when_a_majority_has_stored_its_commit",
    ),
    Mutant(
        139,
        "only a leader can tell a node that a change is committed",
        Edit("raftstate/server/node/startup.py", "commit_in_votes=True", "commit_in_votes=False"),
        caught_by="test_a_demoted_node_with_a_longer_log_tells_the_last_voter_of_the_commit",
    ),
    Mutant(
        140,
        "a node takes the commit index of a vote request without comparing the term",
        Edit(
            "raftstate/server/raft/election.py",
            "log.match_term(message.commit, message.commit_term)",
            "message.commit <= log.last_index()",
        ),
        caught_by="test_a_vote_request_commits_a_change_only_if_the_logs_match",
    ),
    Mutant(
        141,
        "a voter whose disk hangs counts when a change is checked",
        Edit(
            "raftstate/server/node/members/change_rules.py",
            "if view.match.get(id, 0) >= index}",
            "if id in view.healthy}",
        ),
        caught_by="test_a_voter_whose_disk_has_just_hung_in_an_idle_cluster_does_not_count",
    ),
    Mutant(
        142,
        "a leader removes itself without a handover",
        Edit(
            "raftstate/server/node/members/membership.py",
            "and view.own_id in planned.ids and",
            "and not planned.ids and",
        ),
        caught_by="test_a_leader_hands_over_before_its_removal_whichever_node_is_asked",
    ),
    Mutant(
        143,
        "a removal that has demoted its member is refused as if nothing had happened",
        Edit(
            "raftstate/server/node/members/membership.py",
            "waiting.has_demoted = True",
            "waiting.has_demoted = False",
        ),
        caught_by="test_a_removal_that_ends_after_its_first_step_is_unknown_and_not_refused",
    ),
    Mutant(
        144,
        "the list of members is synced on the event loop",
        Edit(
            "raftstate/server/node/members/member_cache.py",
            "self._thread.run(partial(self._write, self.members, self.birth, self.called_by), self._stored)",
            "self._write(self.members, self.birth, self.called_by)",
        ),
        caught_by="test_a_running_node_writes_the_members_in_order_on_a_thread",
    ),
)
