"""Mutants of the cases 125 to 127: plain calls that share their work, and clients that take turns."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        125,
        "puts of different users share a batch",
        Edit(
            "raftstate/server/rpc/plain_writes.py",
            "self._open.setdefault(author, [])",
            "self._open.setdefault(next(iter(self._open), author), [])",
        ),
        caught_by="test_puts_of_two_users_share_no_batch",
    ),
    Mutant(
        126,
        "writes wait in the order of their arrival",
        Edit(
            "raftstate/server/node/consensus/backlog.py",
            "(queue.last_tag, next(self._sequence), request)",
            "(0, next(self._sequence), request)",
        ),
        caught_by="test_a_small_write_and_a_renewal_pass_the_bulk",
    ),
    Mutant(
        127,
        "the gRPC port takes one event in a turn of the loop",
        Edit("raftstate/server/rpc/port/core.py", "EVENTS_A_TURN = 384", "EVENTS_A_TURN = 1"),
        caught_by="test_a_loop_with_long_turns_answers_many_calls_in_each",
    ),
)
