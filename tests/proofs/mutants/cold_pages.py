"""Mutants of the cases 153 to 158: pages that are not in memory."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        153,
        "reads have no budget",
        Edit(
            "raftstate/server/node/readers.py",
            "self._state.read(self.budget)",
            "self._state.read()",
        ),
        caught_by="test_cold_gets_go_to_threads_and_come_back_when_pages_are_warm",
    ),
    Mutant(
        154,
        "time counts without a page fault",
        Edit(
            "raftstate/server/storage/waits.py", "if not _has_new_faults():", "if _has_new_faults() is None:"
        ),
        caught_by="test_slow_rows_without_page_faults_stay_on_the_loop",
    ),
    Mutant(
        155,
        "a missed check is not made up for",
        Edit("raftstate/server/node/consensus/housekeeping.py", "if self._is_check_missed:", "if False:"),
        caught_by="test_a_leader_makes_up_for_checks_that_fell_while_a_thread_applied",
    ),
    Mutant(
        156,
        "watches are forgotten if their slice is cold",
        Edit(
            "raftstate/server/node/watch/groups.py",
            "self.settle(group, groups)\n            raise",
            "pass\n            raise",
        ),
        caught_by="test_a_watch_gets_each_cold_change_once",
    ),
    Mutant(
        157,
        "old entries are read without a budget",
        Edit("raftstate/server/storage/log/log.py", "max_bytes, self.budget)", "max_bytes, None)"),
        caught_by="test_a_cold_log_gives_few_entries_until_a_thread_has_read_them",
    ),
    Mutant(
        158,
        "every value counts as being in memory",
        Edit("raftstate/server/storage/state/large_values.py", "and 0 in pages.raw", "and False"),
        caught_by="test_the_loop_reads_a_large_value_only_if_it_is_in_memory",
    ),
)
