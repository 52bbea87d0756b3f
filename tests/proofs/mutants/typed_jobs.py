"""Mutants of typed jobs: their streams, their handlers, and their workers."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

_RUN = "raftstate/models/queue/run"
_RAISED = f"{_RUN}/raised.py"
_WRITER = "raftstate/models/queue/stream/writer.py"

MUTANTS = (
    Mutant(
        119,
        "only the replay after a wait heeds the markers of events, and a retry does not",
        Edit(_WRITER, "if has_same_data or (", "if ("),
        caught_by="test_events_come_once_whatever_their_order_their_data_and_the_retries",
    ),
    Mutant(
        120,
        "a writer takes its own event for another's when its commit is refused",
        Edit(_WRITER, "if occupant.value == event:", "if False:"),
        caught_by="test_writers_in_several_processes_lose_no_event_and_repeat_none",
    ),
    Mutant(
        129,
        "a failed try forgets an error that a handler's step has followed",
        Edit(_RAISED, "not in linked or any(self.calls_on_way_out(each, later))", "not in linked"),
        caught_by="test_an_inner_refund_is_never_followed_by_the_shipment",
    ),
    Mutant(
        121,
        "a failed try forgets an error that the function has caught",
        Edit(
            _RAISED,
            "not in linked or any(self.calls_on_way_out(each, later))",
            "in linked and any(self.calls_on_way_out(each, later))",
        ),
        caught_by="test_a_refund_is_never_followed_by_the_shipment",
    ),
    Mutant(
        130,
        "a try forgets errors although an earlier run has got further",
        Edit(f"{_RUN}/journal/record.py", "any(map(self.missing, self.rest))", "False"),
        caught_by="test_a_try_that_fails_before_it_repeats_a_refund_forgets_nothing",
    ),
    Mutant(
        122,
        "a queue goes to the front of the line for a worker's free slots",
        Edit(
            "raftstate/models/queue/worker/slots.py",
            "self._line.append(runner)",
            "self._line.insert(0, runner)",
        ),
        caught_by="test_queues_take_turns_on_one_thread",
    ),
    Mutant(
        167,
        "a replay that leaves its order lets recorded calls overtake a new one",
        Edit(
            f"{_RUN}/journal/delivery.py",
            "call.is_early = position > former.reached",
            "call.is_early = False",
        ),
        caught_by="test_the_winner_of_a_race_stays_the_winner_although_it_gets_a_new_wait",
    ),
    Mutant(
        168,
        "a new call may repeat a finished one",
        Edit(f"{_RUN}/changes/fingerprints.py", "self._displaced[own] > 0", "False"),
        caught_by="test_a_call_that_would_repeat_another_is_held",
    ),
    Mutant(
        169,
        "a task group cuts the handlers of a tidy cancel short",
        Edit(f"{_RUN}/outcomes.py", "run.calls.shield.shield_tasks()", "pass"),
        caught_by="test_a_group_lets_a_slow_handler_end_but_not_a_task_that_is_stuck",
    ),
    Mutant(
        170,
        "a tidy cancel skips a step that an interrupted run had begun",
        Edit(f"{_RUN}/cancel/landing.py", "await _may_have_begun(run, [call]):", "False:"),
        caught_by="test_a_step_that_has_outlasted_the_grace_of_its_worker_finishes_first",
    ),
)
