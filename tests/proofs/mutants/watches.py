"""Mutants of the cases 187 to 189: how watches get the changes that were just applied."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        187,
        "an event leaves before a read shows it",
        Edit(
            "raftstate/server/node/files/applier.py",
            "            self._waiting[:0] = transaction.batches\n",
            "            self._waiting[:0] = transaction.batches\n            self._notify()\n",
        ),
        caught_by="test_an_event_leaves_only_when_a_read_shows_it",
    ),
    Mutant(
        188,
        "watches get an erased value from the recent changes",
        Edit(
            "raftstate/server/machine/keyspace.py",
            "        self._new_rows = None\n\n    def take_erased",
            "\n    def take_erased",
        ),
        caught_by="test_a_value_that_is_erased_before_the_pass_reaches_no_watch",
    ),
    Mutant(
        189,
        "a pass goes over recent changes that begin after the tail",
        Edit(
            "raftstate/server/node/watch/hub.py", "recent.first_revision <= groups.tail[0]", "groups.tail[0]"
        ),
        caught_by="test_changes_that_are_too_large_to_keep_are_read_from_the_state",
    ),
)
