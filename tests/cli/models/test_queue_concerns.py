"""Held jobs, and the warnings of cancels, are shown by commands, errors, metrics and the test driver."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.admin.doctor.jobs import diagnose
from raftstate.models.base.change import Change
from raftstate.models.base.scan import read_keys
from raftstate.models.queue.stored.wait_record import HELD
from raftstate.protocol.operations import Put
from raftstate.testing import JobDriver
from tests.models.queue.concerns import REASON, WARNING, add_held, add_warned, new_invoice, order
from tests.support.commands import Run

pytestmark = pytest.mark.gate


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[raftstate.Client]:
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path}/state.db")
    with raftstate.connect(timeout=60) as store:
        yield store


def shown(run: Run, *arguments: object) -> dict:
    return json.loads(run("queue", "show", *arguments, "--json").out)


def warned_rows(store: raftstate.Client) -> list:
    rows = store.queue(order)._async._rows
    return list(store._run(read_keys(rows.store, *rows.span("warned"), 10)).kvs)


@pytest.mark.parametrize(
    ("id", "answer", "steps"), [("held", 0, ["<audit>", "refund"]), ("-it's held", 1, [])]
)
def test_show_gives_the_reason_of_a_hold_and_the_commands_that_end_it(
    store, run: Run, id, answer, steps
) -> None:
    [job] = add_held(store, id)
    [listed] = [json.loads(line) for line in run("queue", "show", "--json").out.splitlines()]
    assert (listed["status"], listed["held"], listed["warning"]) == ("waiting", REASON, None)
    *_, held, advice, yes, no = run("queue", "show", "--", "invoices", id).out.decode().splitlines()
    assert held == f"held        {REASON}"
    assert advice == "to free it  roll back the deploy, or let it go on with this code:"
    assert run(*shlex.split((yes, no)[answer])[1:]).code == 0
    store.work(new_invoice, until_empty=True)
    assert [each.name for each in job.timeline() if each.kind == "step"] == ["charge", *steps]
    assert job.status == "cancelled"


def test_doctor_a_metric_and_a_timeout_name_held_jobs_but_no_other_question(store, run: Run) -> None:
    store.queue(order).add()
    store.work(order, until_empty=True)
    job, _ = add_held(store, "first", "second")
    job.send("other", 1)
    store.work(new_invoice, until_empty=True)
    advice = (
        "roll back the deploy, or let the job go on with this code"
        " (raftstate queue send invoices first raftstate.held true)"
        " or (raftstate queue send invoices first raftstate.held false)"
    )
    found = f"job 'first' of queue 'invoices', the oldest of 2 such jobs, is held: {REASON[:-1]}"
    assert [tuple(each) for each in diagnose(None, 60, None)] == [("jobs", "warning", found, advice)]
    assert [
        each for each in run("queue", "metrics").out.splitlines() if each.startswith(b"raftstate_queue_held")
    ] == [
        b'raftstate_queue_held_jobs{queue="invoices"} 2.0',
        b'raftstate_queue_held_jobs{queue="orders"} 0.0',
    ]
    for timeout_s in (0, 0.01):
        with pytest.raises(raftstate.WaitTimeoutError) as raised:
            job.result(timeout_s)
        assert f"It is held: {REASON[:-1]}; {advice}" in str(raised.value)


def test_a_parent_names_its_one_held_child_among_many(store, run: Run) -> None:
    @raftstate.job(name="children")
    def child(job: raftstate.JobContext, number: int) -> None:
        job.receive(raftstate.Topic(HELD if number == 7 else "go", bool), question=REASON)

    @raftstate.job(name="parents")
    def parent(job: raftstate.JobContext) -> None:
        job.map("pay", child, range(10))

    store.queue(parent).add(id="p")
    store.work(parent, child, until_empty=True)
    [hint] = shown(run, "parents", "p")["hints"]
    assert (hint["kind"], hint["found"]) == ("held", f"its child 'pay[7]' is held: {REASON[:-1]}")
    assert hint["advice"].endswith("raftstate.held true)")


@pytest.mark.parametrize("is_async", [False, True])
def test_the_driver_warns_at_the_test_s_line_when_a_job_ends_up_held(store, is_async: bool) -> None:
    @raftstate.job(name="invoices")
    def invoice(job: raftstate.JobContext) -> None:
        job.receive(raftstate.Topic(HELD, bool), question=REASON)

    @raftstate.job(name="invoices")
    async def async_invoice(job: raftstate.AsyncJobContext) -> None:
        await job.receive(raftstate.Topic(HELD, bool), question=REASON)

    definition = async_invoice if is_async else invoice
    job = store.queue(definition).add(id="held")
    with pytest.warns(RuntimeWarning) as caught:
        JobDriver().run(store, definition)
    advice = "To let it go on, answer it, as in job.send('raftstate.held', True)"
    assert [(each.filename, str(each.message)) for each in caught] == [
        (__file__, f"job 'held' of queue 'invoices' is held: {REASON} {advice}")
    ]
    job.send(HELD, True)
    JobDriver().run(store, definition)  # a warning would fail the test


def test_the_warning_of_a_cancel_is_shown_until_a_retry_or_a_delete(store, run: Run) -> None:
    job = add_warned(store)
    fields = shown(run, "orders", "warned")
    assert [fields[name] for name in ("status", "error", "warning")] == ["cancelled", None, WARNING]
    assert f"warning     {WARNING}" in run("queue", "show", "orders", "warned").out.decode().splitlines()
    assert len(warned_rows(store)) == 1
    job.retry()
    assert (shown(run, "orders", "warned")["warning"], warned_rows(store)) == (None, [])
    job.cancel(tidy=False)
    assert (shown(run, "orders", "warned")["warning"], warned_rows(store)) == (None, [])
    add_warned(store, "deleted").delete()
    assert warned_rows(store) == []


def test_a_warning_survives_an_export_as_a_row(store, run: Run, tmp_path: Path) -> None:
    job, file = add_warned(store), tmp_path / "jobs.jsonl"
    assert run("export", file).code == 0
    assert not any("warning" in json.loads(line) for line in file.read_text().splitlines())
    job.delete()
    assert run("import", file).code == 0
    assert (shown(run, "orders", "warned")["warning"], len(warned_rows(store))) == (WARNING, 1)


def test_upkeep_deletes_stale_rows(store) -> None:
    retried, deleted, _ = (add_warned(store, id) for id in ("retried", "deleted", "kept"))
    rows, before = store.queue(order)._async._rows, warned_rows(store)
    retried.retry()
    deleted.delete()
    store._run(rows.commit(Change((), tuple(Put(row.key, b"") for row in before))))
    store.upkeep()
    assert [rows.elements(row.key)[-1] for row in warned_rows(store)] == ["kept"]


def test_a_warning_expires_with_its_job(store) -> None:
    add_warned(store)
    rows = store.queue(order)._async._rows
    job = store._run(rows.get("warned"))
    store._run(rows.move(job, replace(job, until_ms=1)))
    assert not store._run(read_keys(rows.store, *rows.warned, 10)).kvs
    assert (store._run(rows.clear()), warned_rows(store)) == (1, [])


def test_forgetting_an_owner_takes_the_warning(tmp_path: Path) -> None:
    master = os.urandom(32)
    keys = raftstate.Keyring(lambda _: master, "test")
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", timeout=60, keys=keys) as store:
        add_warned(store, owner="ann")
        assert len(warned_rows(store)) == 1
        store.forget("ann", copies_expire=True)
        assert warned_rows(store) == []


def test_held_lists_a_reason_once_and_prints_the_command_that_answers_its_jobs(store, run: Run) -> None:
    add_held(store, "a", "b")
    [group] = [json.loads(line) for line in run("queue", "held", "invoices", "--json").out.splitlines()]
    assert (sorted(group["ids"]), group["question"]) == (["a", "b"], REASON)
    assert run("queue", "held", "invoices", "--answer", "true").code == 2
    assert "is held for 'typo'" in run("queue", "held", "invoices", "typo", "--answer", "true").err
    command = run("queue", "held", "invoices").out.decode().splitlines()[3]
    assert sorted(json.loads(run(*shlex.split(command)[3:], "--json").out)["answered"]) == ["a", "b"]
    store.work(new_invoice, until_empty=True)
    assert run("queue", "held", "invoices").out == b"no job of queue 'invoices' is held\n"


def test_a_metric_counts_the_jobs_with_warnings(store, run: Run) -> None:
    add_warned(store)
    assert b'raftstate_queue_warned_jobs{queue="orders"} 1.0' in run("queue", "metrics").out
