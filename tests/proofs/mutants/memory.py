"""Mutants of the cases 182 to 185: memory that calls make, and nobody counts."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        182,
        "a transaction applies all entries that wait, whatever their answers",
        Edit("raftstate/server/machine/machine.py", " and left_bytes > 0:", ":"),
        caught_by="test_a_call_ends_after_the_entry_that_reaches_its_size_of_answers",
    ),
    Mutant(
        183,
        "the digest leaves out the answers that are not kept",
        Edit("raftstate/server/machine/machine.py", "if len(results.kept) < results.count:", "if False:"),
        caught_by="test_an_entry_whose_answers_dont_fit_gets_the_same_digest_in_a_second_pass",
    ),
    Mutant(
        184,
        "a roll back keeps the answers of its transaction",
        Edit("raftstate/server/machine/sessions.py", "        self._flushed += taken\n", ""),
        caught_by="test_a_roll_back_reads_only_the_answers_that_its_transaction_has_changed",
    ),
    Mutant(
        185,
        "news that have grown leave in the turn of small ones",
        Edit("raftstate/server/node/watch/stream.py", " and hub.event_budget.recount(self):", ":"),
        caught_by="test_news_that_grow_after_their_turn_has_come_wait_again",
    ),
)
