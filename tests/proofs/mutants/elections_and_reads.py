"""Mutants of the cases about elections and reads."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        24,
        "a pre-vote with a lower term gets no answer, so its sender never learns the term (etcd#8243)",
        Edit(
            "raftstate/server/raft/raft.py",
            """\
        elif kind is MessageType.PRE_VOTE:
            # A candidate that is behind in term but ahead in log must learn the term, or neither side would
            # ever win.
            self.send(Message(MessageType.PRE_VOTE_RESP, to=message.from_, term=self.term, reject=True))
""",
            "",
        ),
        caught_by="test_a_pre_vote_of_a_lower_term_is_refused_with_the_higher_one",
    ),
    Mutant(
        25,
        "with pre-vote, an old leader gets no answer and never learns the newer term (etcd#8501)",
        Edit(
            "raftstate/server/raft/raft.py",
            "        if (self.check_quorum or self.pre_vote) and (\n",
            "        if (self.check_quorum and not self.pre_vote) and (\n",
        ),
        caught_by="test_with_pre_vote_an_older_leader_is_told_the_newer_term",
    ),
    Mutant(
        26,
        "a pre-candidate remembers its old leader, and so refuses to vote for others (etcd#9586)",
        Edit(
            "raftstate/server/raft/raft.py",
            """\
        self._change_role(Role.PRE_CANDIDATE)
        self.tracker.reset_votes()
        self.lead = NONE
""",
            """\
        self._change_role(Role.PRE_CANDIDATE)
        self.tracker.reset_votes()
""",
        ),
        caught_by="test_a_pre_candidate_no_longer_has_a_leader",
    ),
    Mutant(
        27,
        "a follower that answered once stays active for ever, so an isolated leader never steps down",
        Edit(
            "raftstate/server/raft/leader.py",
            """\
    for node_id in raft.peers:
        raft.tracker.progress[node_id].recent_active = False
    return True
""",
            "    return True\n",
        ),
        caught_by="test_a_leader_that_hears_from_no_quorum_steps_down",
    ),
    Mutant(
        28,
        "refusing a vote resets the election timer, so a candidate that can't win delays the others",
        Edit(
            "raftstate/server/raft/election.py",
            "        _send_with_commit(raft, Message(response,",
            "        raft.election_elapsed = 0\n        _send_with_commit(raft, Message(response,",
        ),
        caught_by="test_no_other_message_resets_the_election_timer",
    ),
    Mutant(
        29,
        "an unfinished leadership transfer is never given up, so writes are refused for ever",
        Edit(
            "raftstate/server/raft/leader.py",
            """\
        # The transfer had one election timeout to finish. From now on, accept proposals again.
        raft.lead_transferee = NONE
""",
            "",
        ),
        caught_by="test_a_transfer_to_a_node_that_does_not_answer_is_abandoned_and_writes_go_on",
    ),
    Mutant(
        30,
        "a new leader answers read-index requests before it has committed in its term (etcd#7331)",
        Edit(
            "raftstate/server/raft/reads.py",
            """\
    log = raft.raft_log
    if log.term_or_zero(log.committed) == raft.term:
        _begin(raft, message)
    else:
        # A new leader's commit index may lag behind what its predecessors acknowledged, even if it is the
        # only voter, because a change of the commit index alone is not made durable at once (Raft thesis,
        # 6.4).
        raft.postponed_reads.append(message)
""",
            "    _begin(raft, message)\n",
        ),
        caught_by="test_a_new_leader_answers_no_read_before_it_committed_in_its_term",
    ),
    Mutant(
        31,
        "a repeated read-index round keeps its context; a late answer confirms newer reads (etcd#20418)",
        Edit(
            "raftstate/server/node/consensus/read_index.py",
            """\
        self._sequence += 1
        context =\
""",
            "        context =",
        ),
        Edit(
            "raftstate/server/node/consensus/read_index.py",
            """\
                    self._confirmed.append((state.index, round_))
""",
            """\
                    self._sequence += 1
                    self._confirmed.append((state.index, round_))
""",
        ),
        caught_by="test_a_late_answer_to_the_first_of_two_requests_confirms_no_read_that_began_in_between",
    ),
    Mutant(
        32,
        "a leader answers its own clients' reads without checking that it still leads (etcd#741)",
        Edit(
            "raftstate/server/raft/reads.py",
            "    if is_shown or ",
            "    if is_shown or message.from_ in (NONE, raft.id) or ",
        ),
        caught_by="test_a_leader_that_was_cut_off_and_replaced_answers_no_read",
    ),
    Mutant(
        33,
        "reads rely on the leader's lease, which is safe only if all clocks run at the same speed",
        Edit(
            "raftstate/server/raft/config.py",
            "    read_only: ReadOnlyOption = ReadOnlyOption.SAFE\n",
            "    read_only: ReadOnlyOption = ReadOnlyOption.LEASE_BASED\n",
        ),
        caught_by="test_the_product_confirms_reads_by_heartbeats_and_has_no_setting_for_anything_else",
    ),
    Mutant(
        34,
        "at its start, a node takes its commit index for its applied index",
        Edit(
            "raftstate/server/node/consensus/driver.py",
            "        self.applied_index = raw.raft.raft_log.applied\n",
            "        self.applied_index = raw.raft.raft_log.committed\n",
        ),
        caught_by="test_a_restarted_node_serves_no_read_before_it_has_applied_its_acknowledged_writes",
    ),
    Mutant(
        35,
        "the age of a follower's state counts from the leader's answer, not from the request",
        Edit(
            "raftstate/server/node/consensus/freshness.py",
            "Confirmed(outcome, wall_ahead_ns, self._applied_index())",
            "Confirmed(self._clock.boot_ns(), wall_ahead_ns, self._applied_index())",
        ),
        caught_by="test_an_isolated_node_never_understates_the_age_of_its_state",
    ),
    Mutant(
        131,
        "a leader answers a follower at once, whatever the number of voters",
        Edit(
            "raftstate/server/raft/reads.py",
            "is_quorum_with(raft, message.from_)",
            "message.from_ in raft.peers",
        ),
        caught_by="test_a_question_replaces_heartbeats_only_if_its_sender_and_the_leader_are_a_quorum",
    ),
    Mutant(
        132,
        "a follower's question counts for the new half of a joint configuration alone",
        Edit("raftstate/server/raft/reads.py", "voters.vote_result(", "voters.incoming.vote_result("),
        caught_by="test_in_a_joint_configuration_the_two_must_be_a_quorum_of_both_halves",
    ),
    Mutant(
        133,
        "a follower's question counts as its answer to the last heartbeat",
        Edit(
            "raftstate/server/raft/reads.py",
            "    if is_shown or ",
            """\
    if is_shown and raft.read_only.context():
        raft.read_only.acknowledge(message.from_, raft.read_only.context())
        for request, index in raft.read_only.take_confirmed(raft.tracker.config.voters):
            answer(raft, request, index)
    if is_shown or """,
        ),
        caught_by="test_a_slow_question_confirms_no_read_that_began_later",
    ),
    Mutant(
        136,
        "a confirmation stops ageing when its renewal is due, so a cut-off node serves stale bounded reads",
        Edit(
            "raftstate/server/node/consensus/freshness.py",
            "passed_ns = self._clock.boot_ns() - confirmed.asked_ns",
            "passed_ns = min(self._clock.boot_ns() - confirmed.asked_ns, CALM_NS)",
        ),
        caught_by="test_real_nodes_serve_no_stale_read_through_a_partition",
    ),
)
