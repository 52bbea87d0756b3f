"""Mutants that bring back faults that jobs really had: repeated or lost work, hangs, and kept data."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

_QUEUE = "raftstate/models/queue"

MUTANTS = (
    Mutant(
        194,
        "a child gets a random id and the present time, so a restore changes its idempotency keys",
        Edit(f"{_QUEUE}/run/children.py", "_with_identity(run, each, drops[each.name])", "each"),
        caught_by="test_a_restore_repeats_no_charge_of_a_child",
    ),
    Mutant(
        195,
        "the result of a step dies with a child process that is killed in an outage",
        Edit(f"{_QUEUE}/worker/pools/processes.py", "list(child.unconfirmed.values())", "[]"),
        caught_by="test_a_result_outlasts_a_child_process_that_is_killed_in_an_outage",
    ),
    Mutant(
        196,
        "retry_all runs a job again that was done since it was listed",
        Edit(
            f"{_QUEUE}/queue.py",
            "partial(fits, self._rows.store, status, owner), from_step",
            "lambda record: record.status in ENDED, from_step",
        ),
        caught_by="test_a_change_in_bulk_spares_a_job_that_has_moved_on_since_it_was_listed",
    ),
    Mutant(
        197,
        "a job counts as done if its function returns because it was stopped",
        Edit(f"{_QUEUE}/worker/job_try.py", "if run.claim.is_stopped or (", "if ("),
        Edit(
            f"{_QUEUE}/worker/job_try.py",
            "elif not limit.expired():",
            "elif not (limit.expired() or run.claim.is_stopped):",
        ),
        caught_by="test_a_job_that_returns_because_it_was_stopped_is_not_done",
    ),
    Mutant(
        198,
        "a sender ends the parked wait itself, so a deploy that renames the wait loses the message",
        Edit(
            f"{_QUEUE}/inbox.py",
            "change + _put_for_wait(keys, wait, number, data)",
            "change + _put_wait(keys, replace(wait.ended(data, number), is_woken=True))",
        ),
        caught_by="test_a_renamed_wait_loses_no_message",
    ),
    Mutant(
        199,
        "a retry from a step drops the messages of send_or_add together with their waits",
        Edit(f"{_QUEUE}/retry/dropping.py", "await numbers_for(rows, job, calls, timeout)", "{}"),
        caught_by="test_a_retry_from_a_step_loses_no_message_of_send_or_add",
    ),
    Mutant(
        200,
        "a cancelled job ends although its timeout or a stop has cut another task's refund short",
        Edit(f"{_QUEUE}/worker/job_try.py", "ending.after_interruption(run, outcome)", "outcome"),
        caught_by="test_a_refund_that_is_cut_after_the_function_s_end_is_not_lost",
    ),
    Mutant(
        201,
        "only a cancel names the steps that a job has not replayed, and an error does not",
        Edit(
            f"{_QUEUE}/run/warning.py",
            "bool(calls.errors.raised) or calls.cancels.is_told or is_handling",
            "calls.cancels.is_told",
        ),
        caught_by="test_the_error_of_an_added_step_skips_no_refund_in_silence",
    ),
    Mutant(
        202,
        "a worker looks for the jobs of dead workers only when its watch reports a change",
        Edit(f"{_QUEUE}/worker/peers.py", "await self.check()  # a restore", "pass  # a restore"),
        caught_by="test_a_claim_that_a_restore_has_brought_back_is_taken_over",
    ),
    Mutant(
        203,
        "a move to encryption leaves a job that ran meanwhile under the store's key, so a forget misses it",
        Edit(
            "raftstate/models/objects/encrypt_rows.py",
            'kind == "queue" and (is_clear or row.owner is None)',
            'kind == "queue" and is_clear',
        ),
        caught_by="test_jobs_that_run_while_a_store_moves_get_their_owner_s_key",
    ),
)
