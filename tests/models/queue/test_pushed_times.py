"""The times that a clock which was ahead has stored are found, and each printed remedy works."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta

import pytest

import raftstate
from raftstate._util.shell import with_commands
from raftstate.admin.doctor import jobs
from raftstate.models import Job
from raftstate.models.queue.stored import record
from raftstate.models.queue.stored.limits import Usage
from tests.support.commands import Run
from tests.support.waiting import until

pytestmark = pytest.mark.gate

YEAR = timedelta(days=400)
Ahead = Callable[..., AbstractContextManager[None]]


@pytest.fixture
def ahead(monkeypatch: pytest.MonkeyPatch) -> Ahead:
    """Return a block within which the clock is ahead."""

    @contextmanager
    def block(by: timedelta = YEAR) -> Iterator[None]:
        time_ns = time.time_ns
        with monkeypatch.context() as wrong:
            wrong.setattr(time, "time_ns", lambda: time_ns() + int(by.total_seconds() * 1e9))
            wrong.setattr(record, "_last_us", 0)  # other tests must not inherit the wrong time
            yield

    return block


def warnings(url: str) -> list[tuple[str, str]]:
    return [(each.found, each.advice) for each in jobs.diagnose(url, 60, None) if "clock" in each.found]


def follow_advice(run: Run, url: str, fact: str) -> None:
    """Expect one warning with this text. Run its command, and expect none."""
    [(found, advice)] = warnings(url)
    assert fact in found
    _, noun, verb, *rest = shlex.split(with_commands(advice)[1])
    assert run(noun, verb, "--url", url, *rest).code == 0
    assert warnings(url) == []


def hints_of(run: Run, url: str, id: str) -> list[tuple[str, str | None]]:
    hints = json.loads(run("queue", "show", "q", id, "--url", url, "--json").out)["hints"]
    return [(each["kind"], each["id"]) for each in hints if each["kind"] != "no worker"]


def fail(job: Job) -> None:
    raise ConnectionError("the bank does not answer")


def test_retries_block_their_group_until_they_are_woken(
    run: Run, url: str, store: raftstate.Client, ahead: Ahead
) -> None:
    queue = store.queue("q", wait=600)
    queue.add(id="first", group="account")
    others = [queue.add(id="second", group="account"), queue.add(id="-it's alone")]
    with ahead(), queue.worker(fail):
        until(lambda: queue.stats().delayed == 2, "both have failed")
    assert hints_of(run, url, "first") == hints_of(run, url, "second") == [("clock", "first")]
    with pytest.raises(raftstate.WaitTimeoutError, match=r"group 'account' wait.*queue wake q first"):
        others[0].result(timeout=0.01)
    follow_advice(run, url, "at least 1 more like it")
    with queue.worker(lambda job: "done"):
        assert [each.result(timeout=60) for each in others] == ["done", "done"]


@pytest.mark.parametrize("cron", ["0 * * * *", "@yearly"])
def test_a_schedule_gets_its_next_time_back(
    run: Run, url: str, store: raftstate.Client, ahead: Ahead, cron: str
) -> None:
    queue = store.queue("q")
    schedule = queue.add("data", id="report", cron=cron)
    assert not schedule.wake()
    with ahead(), queue.worker(lambda job: None):
        until(lambda: queue.stats().done, "it has run")
    assert hints_of(run, url, "report") == [("clock", "report")]
    follow_advice(run, url, "its next time should be")
    assert queue.job("report").due_at == queue.add(id="new", cron=cron).due_at


def test_a_debounce_is_found_behind_many_right_delays(
    run: Run, url: str, store: raftstate.Client, ahead: Ahead
) -> None:
    queue = store.queue("q")
    for number in range(120):
        queue.add(delay=86_400 + number)
    queue.add(id="index", delay=30)
    with ahead():
        queue.add(id="index", delay=30, replace=True)
    follow_advice(run, url, "it was to wait for 0:00:30")


def test_a_sleep_is_found(run: Run, url: str, store: raftstate.Client, ahead: Ahead) -> None:
    queue = store.queue("q")
    job = queue.add()
    with ahead(), queue.worker(lambda job: job.sleep("nap", 3_600)):
        until(lambda: queue.job(job.id).waiting_for, "it sleeps")
    follow_advice(run, url, "it was to wait for 1:00:00")
    with queue.worker(lambda job: job.sleep("nap", 3_600)):
        job.result(timeout=60)


@pytest.mark.parametrize("limit", ["rate", "rate_per_key"])
def test_a_repaired_rate_lets_jobs_begin_again(
    run: Run, url: str, store: raftstate.Client, ahead: Ahead, limit: str
) -> None:
    queue = store.queue("q", **{limit: (1, 0.2)})
    with ahead():
        first = queue.add(key="k")
        with queue.worker(lambda job: None):
            first.result(timeout=60)
    second = queue.add(id="second", key="k")
    assert hints_of(run, url, "second") == [("clock", None)]
    follow_advice(run, url, "counts starts until")
    with queue.worker(lambda job: None):
        second.result(timeout=60)


def test_a_repair_loses_no_start(run: Run, url: str, store: raftstate.Client, ahead: Ahead) -> None:
    queue = store.queue("q", rate=(2, 3_600))
    for by in (YEAR, timedelta(days=1)):
        with ahead(by):
            job = queue.add()
            with queue.worker(lambda job: None):
                job.result(timeout=60)
    follow_advice(run, url, "counts starts until")
    rows = queue._async._rows
    assert store._run(Usage(rows, queue.limits(), record.WHOLE_QUEUE).read()).room == 0


def test_an_agents_timeout_is_found(run: Run, url: str, store: raftstate.Client, ahead: Ahead) -> None:
    states = {"new": {"ask": "asking"}, "asking": {"no answer": "closed"}, "closed": {}}
    right, wrong = (
        store.agent(name, states=states, timeouts={"asking": (3_600, "no answer")}) for name in "ab"
    )
    right.send("ask")
    with ahead():
        wrong.send("ask")
    follow_advice(run, url, "agent 'b'")
    assert (right.status().state, wrong.status().state) == ("asking", "closed")


def test_times_that_were_asked_for_are_no_warning(url: str, store: raftstate.Client, ahead: Ahead) -> None:
    def handle(job: Job) -> None:
        job.sleep("nap", {"time": YEAR, "date": datetime.now(UTC) + 3 * YEAR}[job.data])

    queue, failing = store.queue("q", rate=(9, YEAR.total_seconds())), store.queue("failing", wait=86_400)
    queue.add(delay=YEAR)
    queue.add(id="yearly", cron="0 0 29 2 *")
    with ahead():
        failing.add()  # its try has a right time
        sleepers = [queue.add("time"), queue.add("date")]
    with ahead(timedelta(minutes=4)):
        queue.add(delay=3_600)
    with queue.worker(handle), failing.worker(fail):
        until(lambda: all(queue.job(each.id).waiting_for for each in sleepers), "they sleep")
        until(lambda: failing.stats().delayed, "it has failed")
    assert warnings(url) == []
