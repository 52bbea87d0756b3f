"""Mutants of the cases about clients and snapshots."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        36,
        "a start doesn't load the answers of sessions, so a retry after a restart runs again",
        Edit(
            "raftstate/server/machine/sessions.py",
            "self._load_answers(tables.scan(Table.HOT, ANSWERS_START, ANSWERS_END))",
            "pass",
        ),
        caught_by="test_a_retried_write_is_applied_once_and_gets_the_first_answer",
    ),
    Mutant(
        37,
        "if a connection breaks during a write, clients and nodes say that the write failed",
        Edit(
            "raftstate/client/batching/ledger.py",
            "            write.batch = None\n            write.lost = True\n",
            "            write.batch = None\n",
        ),
        Edit(
            "raftstate/server/node/consensus/writes/forwards.py",
            """\
            self._forwarded.pop(forward_id).answer(
                unknown("the connection to the leader was lost after the write was sent")
            )
""",
            """\
            from raftstate.server.machine.types import Code, Fault

            message = "the connection to the leader was lost after the write was sent"
            fault = Fault(Code.NO_LEADER, message)
            self._forwarded.pop(forward_id).answer(Rejected(fault, applied_never=True))
""",
        ),
        caught_by="test_a_deadline_is_definite_only_when_every_copy_sent_was_refused",
    ),
    Mutant(
        38,
        "a batch of an evicted session is run as if it had no session",
        Edit(
            "raftstate/server/machine/commands/items.py",
            """\
        if not batch.HasField("session"):
            result, _ = run_batch(keyspace, at, batch, checked, None, {})
            self._erase(keyspace, index)
            return result
        session = self._find(SessionId(batch.session.index, batch.session.nonce))
        if isinstance(session, Fault):
            return session
""",
            """\
        session = self._sessions.find(SessionId(batch.session.index, batch.session.nonce))
        if session is None:
            result, _ = run_batch(keyspace, at, batch, checked, None, {})
            self._erase(keyspace, index)
            return result
""",
        ),
        caught_by="test_an_expired_session_is_an_error_and_its_commands_are_not_run",
    ),
    Mutant(
        39,
        "entries after a snapshot are applied before its state is adopted",
        Edit(
            "raftstate/server/node/consensus/ready.py",
            """\
            if self._held_back is not None:
                self._held_back.append((responses, report))
                return
""",
            "",
        ),
        caught_by="test_entries_behind_a_snapshot_are_applied_only_after_its_state_is_adopted",
    ),
    Mutant(
        40,
        "CURRENT names a new state before its directory is durable, so a power cut may lose it",
        Edit(
            "raftstate/server/storage/state/snapshot.py",
            "        fsync_directory(self._opened.path.parent)\n",
            "",
        ),
        Edit(
            "raftstate/server/storage/state/generation.py",
            "        fsync_directory(self.data_directory)\n",
            "",
        ),
        caught_by="test_the_directory_of_a_new_state_is_durable_before_current_names_it",
    ),
    Mutant(
        41,
        "a snapshot that arrives while another one is being installed replaces it",
        Edit(
            "raftstate/server/node/snapshots/receiver.py",
            """\
        if incoming.download.is_pulling:
            self._give_up(incoming, "another one was offered", answer=False)
            return True
        self._answer(sender, offer, "an earlier one is being installed", remember=False)
        return False
""",
            """\
        self._give_up(incoming, "another one was offered", answer=False)
        return True
""",
        ),
        caught_by="test_a_second_snapshot_is_refused_while_the_first_one_is_being_installed",
    ),
    Mutant(
        42,
        "the checksums of a snapshot's blocks are not checked",
        Edit(
            "raftstate/server/storage/state/snapshot_format.py",
            """\
        if xxh3_64_intdigest(stored) != checksum:
            raise DataLossError(f"block {self._blocks} of a snapshot is damaged: its checksum does not match")
""",
            "",
        ),
        caught_by="test_every_flipped_bit_is_noticed",
    ),
    Mutant(
        43,
        "a snapshot is installed even if it is older than the commit index, so the state goes back",
        Edit(
            "raftstate/server/node/snapshots/receiver.py",
            "        return metadata.index > raft_log.committed and not raft_log.match_term",
            "        return not raft_log.match_term",
        ),
        Edit(
            "raftstate/server/raft/reconfigure.py",
            """\
    if metadata.index <= log.committed:
        return False
    if raft.state is not Role.FOLLOWER:
""",
            "    if raft.state is not Role.FOLLOWER:\n",
        ),
        caught_by="test_a_snapshot_older_than_the_log_s_boundary_is_ignored",
    ),
    Mutant(
        44,
        "a node that has installed a snapshot keeps its own sessions, not the snapshot's",
        Edit(
            "raftstate/server/machine/machine.py",
            """\
        self.lose_sum_changes()
        self.load(tables)
""",
            """\
        self.lose_sum_changes()
        sessions = self._sessions
        self.load(tables)
        self._sessions = sessions
""",
        ),
        caught_by="test_a_snapshot_brings_sessions_and_members_and_ends_the_wait_for_its_index",
    ),
    Mutant(
        45,
        "the log is cut during a snapshot transfer, so the follower needs another one (RATIS-1305)",
        Edit(
            "raftstate/server/node/snapshots/transfers.py",
            "        needed = (self.sender.log_needed_from(), self.own.log_needed_from())\n",
            "        needed: tuple[int | None, ...] = ()\n",
        ),
        caught_by="test_the_log_is_kept_for_a_follower_that_installs_while_others_write",
    ),
    Mutant(
        46,
        "the applied index survives an aborted transaction, so its entries are skipped (etcd#13766)",
        Edit(
            "raftstate/server/machine/machine.py",
            """\
        self.checked = CheckedBatches()
""",
            """\
        self.checked = CheckedBatches()
        self.applied_index = 0
""",
        ),
        Edit(
            "raftstate/server/machine/machine.py",
            "        self.applied_index = meta.applied_index\n",
            # Not in `roll_back`, because each new cluster aborts a transaction, and needs no fault for that.
            "        kept_index = self.applied_index if sessions is None else 0\n"
            "        self.applied_index = max(kept_index, meta.applied_index)\n",
        ),
        caught_by="test_the_applied_index_is_in_the_transaction_that_applied_it",
    ),
)
