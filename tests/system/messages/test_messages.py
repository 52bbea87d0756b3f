"""Each message of `send_or_add` is read once. Searches and loops don't grow with the store's age."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate
from tests.support.postgres_server import ON_POSTGRES
from tests.system.messages import sizes
from tests.system.messages.ledger import Ledger
from tests.system.messages.trial import Trial


@pytest.mark.processes
@pytest.mark.parametrize(
    "store",
    [
        pytest.param("sqlite", marks=[pytest.mark.gate, pytest.mark.sqlite]),
        pytest.param("cluster", marks=pytest.mark.slow),
        pytest.param("postgres", marks=ON_POSTGRES),
    ],
)
def test_each_message_is_read_once_and_in_order_through_kills(store: str) -> None:
    trial = Trial(store, 160, kill_every=40).run()

    assert not trial.violations, "\n".join(trial.lines())
    assert trial.figures["messages"] == 160
    exercised = "senders killed", "workers killed", "restarts by a worker", "restarts by `again`"
    assert [what for what in exercised if not trial.figures[what]] == []


@pytest.mark.parametrize(
    ("lines", "violation"),
    [
        ([("accepted", "s 2", True)], "'s 2' was read by 0 receives"),
        ([("received", "a", 3, 0, "s 1")], "'s 1' was read by 2 receives"),
        ([("received", "a", 2, 0, None)], "have got different messages"),
        ([("received", "a", 1, 0, "s 2"), ("effect", "other", "s 2")], "after a later one"),
        ([("effect", "other", "s 1")], "under 2 keys"),
        ([("received", "a", 3, 0, "s 2"), ("effect", "key", "s 2")], "share the idempotency key"),
        ([("done", "a", 1), ("began", "a", 2, "s 2")], "done in round 1 with a message unread"),
        ([("accepted", "s 1", True)], "have returned [True, True]"),
    ],
)
def test_the_ledger_names_each_kind_of_violation(tmp_path: Path, lines: list[tuple], violation: str) -> None:
    ledger = Ledger(tmp_path / "unused")
    for line in (("accepted", "s 1", True), ("received", "a", 2, 0, "s 1"), ("effect", "key", "s 1")):
        ledger.add("process", *line)
    assert list(ledger.violations()) == []

    for line in lines:
        ledger.add("process", *line)
    [found] = ledger.violations()
    assert violation in found


@pytest.mark.slow
async def test_a_search_reads_as_many_rows_among_more_jobs(store: raftstate.AsyncClient) -> None:
    few, many = [[each.rows for each in pair] async for pair in sizes.searches(store, [300, 900])]
    assert few == many
    assert sizes.FOUND <= few[0] <= 4 * sizes.FOUND


@pytest.mark.slow
async def test_a_loop_grows_only_by_its_message_ids(store: raftstate.AsyncClient) -> None:
    early, late = [each async for each in sizes.loop_sizes(store, [10, 30])]
    assert (late.rows, early.ids, late.ids) == (early.rows, 10, 30)
    assert late.bytes < early.bytes * 1.05  # larger numbers take more bytes
