"""Mutants of the buffered rows, and of the ways that save time."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

_GENERATION = "raftstate/server/storage/state/open_generation.py"

MUTANTS = (
    Mutant(
        100,
        "a checkpoint leaves the rows of the index in memory",
        Edit(
            _GENERATION,
            "                tables.flush()\n",
            "                for table in set(Table) - {Table.INDEX}:\n"
            "                    tables._flush(table)\n",
        ),
        Edit(_GENERATION, " + self._version.flush_bytes + self._version.open_bytes", ""),
        caught_by="test_a_checkpoint_has_the_buffered_rows_and_none_that_came_later",
    ),
    Mutant(
        101,
        "a transaction changes the buffer that readers see",
        Edit(
            "raftstate/server/storage/state/buffer.py",
            "self._buffers.get(table, _EMPTY).copy()",
            "self._buffers.get(table) or Buffer()",
        ),
        caught_by="test_old_and_new_readers_see_their_commit_through_aborts_and_flushes",
    ),
    Mutant(
        102,
        "a reader takes the newest buffers, whichever commit it reads",
        Edit(_GENERATION, "version.at(transaction.id())", "self._version"),
        caught_by="test_a_reader_that_begins_in_the_middle_of_a_commit_sees_one_state",
    ),
    Mutant(
        103,
        "rows are buffered although there may be no room to flush them",
        Edit(_GENERATION, "has_room and ", ""),
        caught_by="test_a_full_map_still_allows_the_checkpoint_that_frees_its_pages",
    ),
    Mutant(
        104,
        "an error of the write-back is left for the sync to find",
        Edit("raftstate/server/storage/state/write_back.py", "if number in _NOT_OFFERED:", "if number:"),
        caught_by="test_a_failed_piece_counts_as_a_failed_sync",
    ),
    Mutant(
        105,
        "a simple transaction begins if its lease has room for one key",
        Edit(
            "raftstate/server/machine/commands/simple_txn.py",
            "has_room(lease, len(writes))",
            "has_room(lease, 1)",
        ),
        caught_by="test_both_ways_give_the_same_rows_answers_and_digests",
    ),
    Mutant(
        106,
        "a leader counts only the commands that it proposes in one turn",
        Edit(
            "raftstate/server/node/consensus/writes/proposals.py",
            "if term == term_now and index > applied_index",
            "if False",
        ),
        caught_by="test_in_overload_writes_wait_in_order_and_the_log_stays_close_to_the_state",
    ),
    Mutant(
        107,
        "a sole voter confirms reads while it still replays its log",
        Edit(
            "raftstate/server/node/consensus/driver.py",
            "if index is not None and index <= self.applied_index:",
            "if index is not None:",
        ),
        caught_by="test_a_sole_voter_confirms_a_read_at_once_unless_committed_entries_wait",
    ),
    Mutant(
        108,
        "a simple transaction looks for the keys of a range only in the tables",
        Edit("raftstate/server/machine/keyspace.py", "self.flush()\n        return next(", "return next("),
        caught_by="test_a_compare_of_a_range_sees_the_writes_before_it_in_the_batch",
    ),
    Mutant(
        109,
        "a checked batch is recognised by its hash alone",
        Edit("raftstate/server/machine/commands/checked.py", " if kept_raw == raw else None", ""),
        caught_by="test_a_node_that_has_checked_the_batches_before_ends_like_any_other",
    ),
    Mutant(
        110,
        "the claim of a job that was read in advance compares nothing more",
        Edit("raftstate/models/queue/worker/queue_loop.py", " + self._finder.still_next", ""),
        caught_by="test_a_worker_that_has_looked_ahead_misses_nothing_that_happens_meanwhile",
    ),
    Mutant(
        111,
        "the head of a change is trusted without its checksum",
        Edit(
            "raftstate/server/machine/rows/layout.py",
            "if head[0] == checksum(memoryview(row)[CHECKSUM_BYTES:], checksum(row_key)):",
            "if head:",
        ),
        caught_by="test_a_damaged_row_is_found_by_every_read_of_it",
    ),
    Mutant(
        134,
        "a batch of puts takes the short way although some of them have run",
        Edit(
            "raftstate/server/machine/commands/batch.py",
            "        and results.keys().isdisjoint(checked.serials)\n",
            "",
        ),
        caught_by="test_a_batch_of_puts_gives_the_same_rows_answers_and_digests_on_both_ways",
    ),
    Mutant(
        135,
        "a checkpoint leaves the appended changes in memory",
        Edit(
            "raftstate/server/storage/state/buffer.py",
            "for table in [*self._buffers, *self._open]:",
            "for table in {*self._buffers, *self._open} - {APPENDED}:",
        ),
        caught_by="test_a_checkpoint_stores_appended_changes_even_if_nothing_else_has_changed",
    ),
    Mutant(
        190,
        "another thread gets its view without a commit of the open transaction",
        Edit(_GENERATION, "import Lock\n", "import Lock, current_thread\n"),
        Edit(
            _GENERATION,
            ".commit(), budget",
            # The applier's thread is spared, because each new cluster aborts a transaction and goes on there.
            ".commit() if current_thread().name.startswith(('Main', 'raftstate-apply'))"
            " else version.rows[0], budget",
        ),
        caught_by="test_a_view_right_after_an_answer_has_the_write",
    ),
    Mutant(
        191,
        "a write changes the open rows in place, so an abort can't take it back",
        Edit("raftstate/server/storage/state/buffer.py", "open_rows.copy()", "open_rows"),
        caught_by="test_an_abort_and_a_thread_that_hangs_hide_no_answered_write",
    ),
    Mutant(
        192,
        "a follower's reads lack an etcd write that it has answered",
        Edit(
            "raftstate/server/rpc/etcd/node.py",
            "applied_index, self._readers.answered_index)",
            "applied_index, 0)",
        ),
        caught_by="test_a_serializable_read_shows_a_write_that_was_not_applied_yet",
    ),
    Mutant(
        193,
        "the port forgets a cancel while it waits for the request",
        Edit("raftstate/server/rpc/port/serving.py", "served.is_cancelled = True", "pass"),
        caught_by="test_a_request_that_is_delivered_after_its_cancel_is_not_served",
    ),
)
