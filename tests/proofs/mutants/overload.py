"""Mutants of the cases 123 to 127: strays, stalls, shared work, and clients that take turns."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        123,
        "a node that began alone takes callers with lower ids for removed members",
        Edit(
            "raftstate/server/node/members/cluster_identity.py",
            "not self._lowest_id <= hello.from_id",
            "not 0 <= hello.from_id",
        ),
        caught_by="test_a_node_that_begins_alone_serves_nobody_after_a_call_at_any_moment",
    ),
    Mutant(
        124,
        "each stall begins the grace for leases again, without a bound",
        Edit("raftstate/server/node/consensus/housekeeping.py", "led_ms - waited_ms", "0"),
        caught_by="test_repeated_stalls_and_elections_keep_only_a_renewed_lease",
    ),
    Mutant(
        125,
        "puts of different users share a batch",
        Edit(
            "raftstate/server/rpc/call_groups.py",
            "self._open.setdefault(key, [])",
            "self._open.setdefault(next(iter(self._open), key), [])",
        ),
        caught_by="test_puts_of_two_users_share_no_batch",
    ),
    Mutant(
        126,
        "writes wait in the order of their arrival",
        Edit(
            "raftstate/server/node/consensus/flow/backlog.py",
            "next(self._numbers), queue.last_tag, ",
            "next(self._numbers), 0, ",
        ),
        caught_by="test_a_small_write_and_a_renewal_pass_the_bulk",
    ),
    Mutant(
        127,
        "the gRPC port takes one event in a turn of the loop",
        Edit("raftstate/server/rpc/port/core.py", "EVENTS_A_TURN = 384", "EVENTS_A_TURN = 1"),
        Edit("raftstate/server/rpc/port/core.py", "EVENTS_AT_ONCE = 64", "EVENTS_AT_ONCE = 1"),
        caught_by="test_a_loop_with_long_turns_answers_many_calls_in_each",
    ),
)
