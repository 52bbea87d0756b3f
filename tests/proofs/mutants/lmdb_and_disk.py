"""Mutants of the cases about LMDB and the disk."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        47,
        "the log's commits return before their meta page is synced, so a power cut loses the last one",
        Edit(
            "raftstate/server/storage/log/environment.py",
            "mode=FOLDER_MODE, lib_version=LMDB_VERSION",
            "mode=FOLDER_MODE, lib_version=LMDB_VERSION, metasync=False",
        ),
        caught_by="test_every_finished_write_of_the_log_survives",
    ),
    Mutant(
        48,
        "a checkpoint does not force LMDB's sync, which then does nothing for this environment",
        Edit("raftstate/server/storage/state/checkpoint.py", "environment.sync(True)", "environment.sync()"),
        caught_by="test_the_state_returns_to_its_checkpoint",
    ),
    Mutant(
        49,
        "the state is written through its memory map (MDB_WRITEMAP)",
        Edit(
            "raftstate/server/storage/state/start.py",
            "        sync=False,\n        readahead=False,\n",
            "        sync=False,\n        writemap=True,\n        readahead=False,\n",
        ),
        caught_by="test_no_durability_flag_is_weakened_except_sync_for_the_state",
    ),
    Mutant(
        50,
        "the checksum of a log record covers only its header, so a damaged payload is served",
        Edit(
            "raftstate/server/storage/log/format.py",
            "    digest = xxhash.xxh3_64(key + head)\n    digest.update(entry.data)\n",
            "    digest = xxhash.xxh3_64(key + head)\n",
        ),
        Edit(
            "raftstate/server/storage/log/format.py",
            "digest.update(value[_CHECKSUM_BYTES:])",
            "digest.update(value[_CHECKSUM_BYTES:_PAYLOAD_AT])",
        ),
        caught_by="test_a_damaged_record_is_named_and_not_served",
    ),
    Mutant(
        51,
        "writes for which the disk has no room are reported as done",
        Edit(
            "raftstate/server/storage/log/writer.py",
            "if not self._release() and not self._wait_for_room():\n                    raise\n",
            "if not self._release():\n                    return None\n",
        ),
        caught_by="test_writes_that_a_full_disk_has_delayed_are_durable_once_they_are_reported",
    ),
    Mutant(
        52,
        "LMDB reports a full disk as EIO, and the store takes that for a failed disk",
        Edit(
            "raftstate/server/storage/state/open_generation.py",
            'if failure.detail.get("errno") == errno.EIO and file_system',
            'if failure.detail.get("errno") == errno.ENOSPC and file_system',
        ),
        caught_by="test_full_disk_fails_the_commit_and_not_the_state",
    ),
    Mutant(
        53,
        "after a failed commit the log still accepts writes",
        Edit(
            "raftstate/server/storage/log/transactions.py",
            '        self._failure = failure\n        if failure.detail["errno"] == errno.EIO:',
            '        if failure.detail["errno"] == errno.EIO:',
        ),
        caught_by="test_after_a_failed_commit_nothing_is_written_any_more",
    ),
    Mutant(
        54,
        "LMDB's panic counts as an ordinary error, although the meta page may be damaged",
        Edit(
            "raftstate/server/storage/files.py",
            "elif isinstance(error, lmdb.PanicError):",
            "elif isinstance(error, lmdb.PanicError) and code == errno.EIO:",
        ),
        caught_by="test_a_log_whose_meta_page_could_not_be_written_reports_that_and_stops",
    ),
    Mutant(
        55,
        "the slots of dead readers are cleared only once, at the start",
        Edit(
            "raftstate/server/node/files/disk_space.py",
            "if self._polls % POLLS_PER_READER_CHECK == 0:",
            "if self._polls == 0:",
        ),
        caught_by="test_the_reader_slot_of_a_process_that_died_is_freed_by_a_later_check",
    ),
    Mutant(
        56,
        "a change counts as intact if its stored checksum fits the index; its bytes are not checked",
        Edit(
            "raftstate/server/machine/rows/layout.py",
            "    body = unseal(Table.CHANGES, row_key, row)\n    kind, key_bytes,",
            "    body = row[CHECKSUM_BYTES:]\n    kind, key_bytes,",
        ),
        caught_by="test_a_damaged_row_is_found_by_every_read_of_it",
    ),
    Mutant(
        57,
        "apply never waits for a running checkpoint, however many pages are dirty",
        Edit(
            "raftstate/server/node/files/checkpoints.py",
            "if self._state.dirtied_bytes <= WAIT_BYTES:",
            "if self.is_under_way or self._state.dirtied_bytes <= WAIT_BYTES:",
        ),
        caught_by="test_apply_waits_while_too_much_is_dirtied_and_not_yet_durable",
    ),
    Mutant(
        58,
        "a read without a free reader slot stops the whole state",
        Edit(
            "raftstate/server/storage/state/open_generation.py",
            '            raise lmdb_failure("beginning to read", self.path, error) from error',
            '            raise self._write_failure("beginning to read", error, 0) from error',
        ),
        caught_by="test_running_out_of_reader_slots_fails_that_read_alone",
    ),
    Mutant(
        59,
        "a data directory of another cluster is accepted if its node id and incarnation fit",
        Edit(
            "raftstate/server/storage/directory.py",
            "if found.cluster_id != expected.cluster_id:",
            "if found.cluster_id != expected.cluster_id and found.node_id != expected.node_id:",
        ),
        caught_by="test_another_clusters_directory_is_refused",
    ),
    Mutant(
        60,
        "a snapshot in a newer format is read as if it were in the current one",
        Edit(
            "raftstate/server/storage/state/snapshot_format.py",
            "            if version > FORMAT:\n",
            "            if version > FORMAT + 1:\n",
        ),
        caught_by="test_a_newer_format_is_refused",
    ),
)
