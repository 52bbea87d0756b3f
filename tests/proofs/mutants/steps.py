"""Mutants of what a job can rely on: one for each rule."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

_STEPS, _RUN = "raftstate/models/base/steps", "raftstate/models/queue/run"

MUTANTS = (
    Mutant(
        112,
        "a result that can't be stored counts as a failure of its step",
        Edit(f"{_STEPS}/runner.py", "if self.options.with_checkpoint:  # such", "if error:  # such"),
        caught_by="test_a_result_that_can_t_be_stored_repeats_no_step",
    ),
    Mutant(
        113,
        "a try ends while its steps still run",
        Edit(
            f"{_STEPS}/running.py", "self.attempts.copy()) and is_held()", "self.attempts.copy()) and False"
        ),
        caught_by="test_a_step_finishes_although_its_sibling_fails",
    ),
    Mutant(
        114,
        "only the results of steps wait out an outage",
        Edit(
            f"{_RUN}/claim.py",
            "OutageProofStore(self._plain_rows.store, self.leave_if_stopped)",
            "self._plain_rows.store",
        ),
        caught_by="test_no_handler_sees_an_outage_at_any_request",
    ),
    Mutant(
        115,
        "a replay delivers stored outcomes in the order of the calls",
        Edit(f"{_RUN}/journal/order.py", "        return order\n", "        return cls(order._prefix)\n"),
        caught_by="test_results_come_back_in_their_order",
    ),
    Mutant(
        128,
        "an outcome is delivered before the last one has reached its code",
        Edit(f"{_RUN}/journal/settling.py", "TURNS = 12", "TURNS = 1"),
        caught_by="test_results_come_back_in_their_order",
    ),
    Mutant(
        116,
        "a wait does not look again while its sibling's step runs",
        Edit(
            f"{_RUN}/state.py",
            "if time.monotonic() >= (min(due_s, poll_s) if is_busy else due_s):",
            "if False:",
        ),
        caught_by="test_a_wait_ends_beside_a_step_that_runs",
    ),
    Mutant(
        117,
        "a job ends without a look at its messages",
        Edit(
            "raftstate/models/queue/worker/recorder.py",
            "(*change.compares, rows.has_no_message(claimed))",
            "change.compares",
        ),
        caught_by="test_an_unread_message_is_told",
    ),
    Mutant(
        118,
        "retry() clears an error after which a handler has undone the work",
        Edit("raftstate/models/queue/retry/remedy.py", "if not cause.is_followed:", "if True:"),
        caught_by="test_retry_clears_no_error_that_a_step_has_followed",
    ),
)
