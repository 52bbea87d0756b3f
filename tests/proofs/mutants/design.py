"""Mutants of the cases that were found by reviewing the design: 61 to 86."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        61,
        "a snapshot replaces a log that has its last entry, and so deletes acknowledged entries after it",
        Edit(
            "raftstate/server/raft/reconfigure.py",
            "    if log.match_term(metadata.index, metadata.term):\n"
            "        log.commit_to(metadata.index)\n"
            "        return False\n",
            "",
        ),
        caught_by="test_a_snapshot_within_the_log_commits_up_to_it_and_keeps_the_suffix",
    ),
    Mutant(
        62,
        "for votes, the core takes a log to end before its first damaged record",
        Edit(
            "raftstate/server/node/startup.py",
            "        self.last_index = log.last_index\n",
            '        damaged = getattr(log, "damaged", ())\n'
            "        self.last_index = (lambda: damaged[0] - 1) if damaged else log.last_index\n",
        ),
        caught_by="test_a_node_with_a_damaged_tail_votes_only_for_logs_as_long_as_its_own_was",
    ),
    Mutant(
        63,
        "a node campaigns before it has applied a committed membership change",
        Edit(
            "raftstate/server/raft/election.py",
            "not promotable(raft) or _has_unapplied_conf_change(raft):",
            "not promotable(raft):",
        ),
        caught_by="test_no_campaign_before_a_committed_configuration_is_applied",
    ),
    Mutant(
        64,
        "the log is cut up to the last applied entry, not up to the last durable checkpoint",
        Edit(
            "raftstate/server/node/files/log_compaction.py",
            "        durable_index = self._state.durable_applied_index\n        margin_bytes",
            "        durable_index = self._log_writer._log.last_hard_state.commit\n        margin_bytes",
        ),
        caught_by="test_the_log_is_not_cut_beyond_a_checkpoint_that_is_not_durable_yet",
    ),
    Mutant(
        65,
        "answers are sent before their transaction has committed",
        Edit(
            "raftstate/server/node/files/applier.py",
            "            return self._machine.apply(\n",
            "            results = self._machine.apply(\n",
        ),
        Edit(
            "raftstate/server/node/files/applier.py",
            "answers_bytes_max=self.answers_bytes_max,\n            )\n",
            "answers_bytes_max=self.answers_bytes_max,\n            )\n"
            "            if keys_at_once_max is None:  # on the thread, where no answer may be sent\n"
            "                return results\n"
            "            start = len(results) - len(transaction.entries)\n"
            "            for batch in transaction.batches:\n"
            "                end = start + len(batch.entries)\n"
            "                batch.done(results[max(0, start) : max(0, end)])\n"
            "                start = end\n"
            "            transaction.batches = []\n"
            "            return results\n",
        ),
        caught_by="test_no_answer_is_sent_before_its_transaction_has_committed",
    ),
    Mutant(
        66,
        "nodes apply commands without checking them again",
        Edit(
            "raftstate/server/machine/commands/batch.py",
            "faults = checked.faults",
            "faults = {}",
        ),
        caught_by="test_a_refused_command_gets_an_answer_and_the_rest_of_its_batch_runs",
    ),
    Mutant(
        67,
        "at its start, a node keeps a log that ends before its state",
        Edit(
            "raftstate/server/node/startup.py",
            "    except (Compacted, Unavailable):\n",
            "    except Unavailable:\n        return None\n    except Compacted:\n",
        ),
        caught_by="test_a_log_that_ends_before_an_installed_state_is_reset",
    ),
    Mutant(
        68,
        "a leader with a hanging fsync never steps down if nobody takes over",
        Edit(
            "raftstate/server/node/consensus/leadership.py",
            ">= STEP_DOWN_NS *",
            ">= 1_000 * STEP_DOWN_NS *",
        ),
        caught_by="test_a_leader_whose_log_write_hangs_steps_down_if_it_can_t_hand_over",
    ),
    Mutant(
        69,
        "the lease clock counts the time of a stall, so leases end before the waiting renewals are read",
        Edit(
            "raftstate/server/node/clock.py",
            "        if elapsed_ns > self.STEP_MS_MAX * 1_000_000:\n"
            "            elapsed_ns = self.STEP_MS_MAX * 1_000_000\n"
            "            self.stalled_ns = now_ns\n",
            "",
        ),
        caught_by="test_after_a_stall_of_all_nodes_no_lease_ends_whose_renewal_waits_in_a_socket",
    ),
    Mutant(
        70,
        "read-index requests get the same contexts again after a restart",
        Edit(
            "raftstate/server/node/consensus/driver.py",
            '        nonce = world.random.getrandbits(64).to_bytes(8, "big")\n',
            "        nonce = bytes(8)\n",
        ),
        caught_by="test_an_answer_to_a_request_from_before_a_restart_confirms_no_read",
    ),
    Mutant(
        71,
        "given-up serials are cancelled only in memory, so a restart forgets it",
        Edit(
            "raftstate/server/machine/commands/items.py",
            "StoredAnswers(stored.serials, stored.revisions, cancelled + stored.answers)",
            "StoredAnswers(stored.serials, stored.revisions, stored.answers)",
        ),
        Edit(
            "raftstate/server/machine/commands/items.py",
            "cancelled = give_up(session, results, given_up, keyspace.revision)",
            "give_up(session, results, given_up, keyspace.revision)",
        ),
        caught_by="test_given_up_serials_are_cancelled_before_the_batch_runs_unless_they_have_an_answer",
    ),
    Mutant(
        72,
        "after a snapshot, a watch continues although the history that it needs is compacted",
        Edit(
            "raftstate/server/node/watch/groups.py",
            "                if group.first_revision <= last_revision:\n",
            "                if last_revision < group.first_revision:\n",
        ),
        caught_by="test_a_watch_ends_as_compacted_if_the_new_state_lacks_changes_that_it_has_not_received",
    ),
    Mutant(
        73,
        "a leader whose digest differs from the majority's stops serving reads, but keeps leading",
        Edit(
            "raftstate/server/node/repair/integrity.py",
            'f"{self._reason}; {what}", may_lead=False, may_read=False, as_last_resort=True',
            'f"{self._reason}; {what}", may_read=False',
        ),
        caught_by="test_a_diverged_leader_serves_no_reads_hands_over_and_is_rebuilt",
    ),
    Mutant(
        74,
        "a forked child goes on using its parent's session and serials",
        Edit(
            "raftstate/client/runtime/fork.py",
            "    for owner in list(_resettables):\n        owner._reset_after_fork()\n",
            "    _resettables.clear()\n",
        ),
        caught_by="test_a_child_forked_in_a_coroutine_shares_no_connections_and_does_without_grpcio",
    ),
    Mutant(
        75,
        "unknown fields are found only at the top level of a batch, not in its commands",
        Edit(
            "raftstate/server/machine/commands/checks.py",
            "    known = type(message)()\n"
            "    known.CopyFrom(message)\n"
            "    known.DiscardUnknownFields()\n"
            "    return known.ByteSize() != message.ByteSize()\n",
            "    return len(UnknownFieldSet(message)) > 0\n",
        ),
        caught_by="test_a_refused_command_gets_an_answer_and_the_rest_of_its_batch_runs",
    ),
    Mutant(
        76,
        "the scrub skips buckets in which it finds no key",
        Edit(
            "raftstate/server/machine/verify.py",
            "enumerate(sums) if total & SUM_MASK != stored[bucket]]",
            "enumerate(sums) if total and total & SUM_MASK != stored[bucket]]",
        ),
        caught_by="test_a_vanished_key_is_found_during_any_writes",
    ),
    Mutant(
        77,
        "the pages of a checkpoint are released before the next checkpoint is durable",
        Edit(
            "raftstate/server/storage/state/open_generation.py",
            "        pin = Pin(self.environment, self._data_fd, self.page_bytes, self.path)\n",
            "        pin = Pin(self.environment, self._data_fd, self.page_bytes, self.path)\n"
            "        if self._pin is not None:\n"
            "            self._pin.end()\n"
            "            self._pin = pin\n",
        ),
        Edit(
            "raftstate/server/storage/state/open_generation.py",
            "        if previous is not None:\n            previous.end()\n",
            "        if previous is not None and previous is not checkpoint.pin:\n"
            "            previous.end()\n",
        ),
        caught_by="test_no_page_of_a_checkpoint_is_written_to_before_the_next_one_is_durable",
    ),
    Mutant(
        78,
        "a session is identified by its index alone; after a reset of the data it may be another client's",
        Edit(
            "raftstate/server/machine/sessions.py",
            "session is not None and session.id == id else None",
            "session is not None else None",
        ),
        caught_by="test_both_parts_of_a_session_id_and_the_cluster_id_are_checked",
    ),
    Mutant(
        79,
        "a session with too many bytes of answers does not even run its lowest serial",
        Edit(
            "raftstate/server/machine/commands/batch.py",
            "new_bytes > room_bytes and serial > floor",
            "new_bytes > room_bytes and serial >= floor",
        ),
        caught_by="test_a_session_over_its_limit_of_bytes_runs_only_the_lowest_serial",
    ),
    Mutant(
        80,
        "a node forwards a write again when the connection to the leader breaks",
        Edit(
            "raftstate/server/node/consensus/writes/forwards.py",
            "        request.note_sent(leader, self._now_ns())\n",
            "        request.sent_to = leader\n",
        ),
        Edit(
            "raftstate/server/node/consensus/writes/forwards.py",
            "            self._forwarded.pop(forward_id).answer(\n"
            '                unknown("the connection to the leader was lost after the write was sent")\n'
            "            )\n",
            "            self.backlog.append(self._forwarded.pop(forward_id))\n",
        ),
        Edit(
            "raftstate/server/node/consensus/writes/requests.py",
            "        self._forwards = forwards\n",
            "        self._forwards = forwards\n        forwards.backlog = backlog\n",
        ),
        caught_by="test_a_forwarded_write_whose_link_breaks_is_unknown_and_is_not_sent_again",
    ),
    Mutant(
        81,
        "a refused write counts as not applied, although an earlier copy of it was lost",
        Edit(
            "raftstate/client/batching/ledger.py",
            "unknown = write.lost or code == common_pb2.ERROR_CODE_STALE",
            "unknown = not is_not_applied(error) or code == common_pb2.ERROR_CODE_STALE",
        ),
        caught_by="test_a_final_refusal_is_definite_only_when_no_earlier_copy_was_lost",
    ),
    Mutant(
        82,
        "the check of a snapshot skips buckets in which it finds no key",
        Edit(
            "raftstate/server/machine/verify.py",
            "enumerate(sums) if total & SUM_MASK != stored[bucket]]",
            "enumerate(sums) if total and total & SUM_MASK != stored[bucket]]",
        ),
        caught_by="test_a_snapshot_of_a_state_that_has_lost_a_row_is_refused",
    ),
    Mutant(
        83,
        "at its start, a node keeps a log that conflicts with its state if the log is longer",
        Edit(
            "raftstate/server/node/startup.py",
            "        if term == applied_term:\n",
            "        if term == applied_term or log.last_index() > applied_index:\n",
        ),
        caught_by="test_a_longer_log_that_conflicts_with_an_installed_state_is_reset_and_keeps_term_and_vote",
    ),
    Mutant(
        84,
        "a node adopts a state older than the start of its log, and so skips the entries between",
        Edit(
            "raftstate/server/node/files/state_swap.py",
            "        if meta.index < boundary:\n            raise",
            "        if meta.index < 0:\n            raise",
        ),
        Edit(
            "raftstate/server/node/files/state_swap.py",
            "        term = self._log_store.term(meta.index)\n",
            "        term = self._log_store.term(meta.index) if meta.index >= boundary else meta.term\n",
        ),
        Edit(
            "raftstate/server/node/files/state_swap.py",
            "            first = self.applied_index + 1\n",
            "            first = max(self.applied_index + 1, self._log.first_index())\n",
        ),
        caught_by="test_a_copy_older_than_the_first_entry_of_the_log_is_refused",
    ),
    Mutant(
        85,
        "a node acknowledges entries that follow a damaged one",
        Edit(
            "raftstate/server/node/consensus/ready.py",
            "if damaged and response.type is MessageType.APP_RESP and not response.reject:",
            "if response.index in damaged and response.type is MessageType.APP_RESP:",
        ),
        caught_by="test_a_node_acknowledges_nothing_at_or_above_its_first_damaged_entry",
    ),
    Mutant(
        86,
        "a node misses that its clock was set while it waited for the leader's answer",
        Edit(
            "raftstate/server/node/consensus/freshness.py",
            "Confirmed(outcome, wall_ahead_ns, self._applied_index())",
            "Confirmed(outcome, self._wall_ahead_ns(), self._applied_index())",
        ),
        caught_by="test_a_step_of_the_wall_clock_voids_all_confirmations_also_one_under_way",
    ),
)
