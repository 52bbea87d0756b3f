"""Mutants of typed jobs: their streams, their handlers, and their workers."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

_WRITER = "raftstate/models/queue/stream/writer.py"

MUTANTS = (
    Mutant(
        119,
        "only the replay after a wait heeds the markers of events, and a retry does not",
        Edit(_WRITER, "self._markers[marker] > 0 or (", "("),
        caught_by="test_events_come_once_whatever_their_order_their_data_and_the_retries",
    ),
    Mutant(
        120,
        "a writer takes its own event for another's when its commit is refused",
        Edit(_WRITER, "if row is not None and row.value == event:", "if False:"),
        caught_by="test_writers_in_several_processes_lose_no_event_and_repeat_none",
    ),
    Mutant(
        121,
        "a handler's step begins although the error is not stored",
        Edit("raftstate/models/queue/typed/base.py", "await self._run.store_caught(errors)", "pass"),
        caught_by="test_a_refund_is_never_followed_by_the_shipment",
    ),
    Mutant(
        122,
        "a queue goes to the front of the line for a worker's free places",
        Edit(
            "raftstate/models/queue/worker/places.py",
            "self._line.append(runner)",
            "self._line.insert(0, runner)",
        ),
        caught_by="test_queues_take_turns_on_one_thread",
    ),
)
