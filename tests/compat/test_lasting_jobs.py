"""Beside this code, 99c2b6cc does no damage to labels, `send_or_add`, kept rounds and `overlap`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate import JobContext
from raftstate.errors import FailedPreconditionError
from raftstate.models.base.filters import ms_of
from raftstate.models.base.records import now_ms
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.testing import JobDriver
from tests.admin.lasting_jobs import fire_now
from tests.support.waiting import until

pytestmark = [pytest.mark.gate, pytest.mark.processes, pytest.mark.sqlite]

# It runs a call for each line of its input. `work` returns when no job is left that the worker can see.
PROGRAM = """
import json, os, signal, sys, raftstate

def tell(*what):
    print(json.dumps(what), flush=True)

def work(store, queue):
    ran = []

    def function(job):
        ran.append(job.id)
        if job.data in ("wait", "wait and hold"):
            job.receive("event")
        if job.data in ("hold", "wait and hold"):
            tell("holding")
            sys.stdin.readline()
        return job.step("one", str, "the release")

    store.queue(queue).work(function, until_empty=True)
    return sorted(ran)

def die_in_job(store, queue):
    store.queue(queue).work(lambda job: os.kill(os.getpid(), signal.SIGKILL), ttl=2)

def add(store, queue, id, options):
    store.queue(queue).add(id=id, **options)

def delete(store, queue, id):
    store.queue(queue).job(id).delete()

def send(store, queue, id):
    store.queue(queue).job(id).send("event", id="message")

tell(raftstate.__file__)
for line in sys.stdin:
    url, name, *arguments = json.loads(line)
    with raftstate.connect(url, timeout=60, keys=False) as store:
        result = globals()[name](store, *arguments)
    tell(result)
"""


class Program:
    """A process that runs `PROGRAM`. `source`: the file of its `raftstate`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.source = self.answer()

    def ask(self, *arguments: object) -> Any:
        print(json.dumps(arguments), file=self.process.stdin, flush=True)
        return self.answer()

    def answer(self) -> Any:
        """Return None if the process has ended."""
        line = self.process.stdout.readline()
        return json.loads(line)[0] if line else None


def started(*python: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*python, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The command that runs Python with the release's code."""
    folder = tmp_path_factory.mktemp("released") / "99c2b6cc"
    try:
        env, path, python, *_ = released_command(folder, folder.name)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    return [env, path, python, "-P"]


@pytest.fixture
def release(python: list[str]) -> Iterator[Program]:
    with started(*python) as process:
        try:
            program = Program(process)
            assert "99c2b6cc" in program.source
            yield program
        finally:
            process.kill()


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/store.db"


@pytest.fixture
def connect_options() -> dict[str, Any]:
    return {"timeout": 60, "keys": False}


EVENT = raftstate.Topic("event", str | None)


@raftstate.job(name="q")
def reader(job: JobContext, _: str | None = None) -> str | None:
    return job.receive(EVENT)


@raftstate.job(name="q", keep_rounds=2)
def loop(job: JobContext) -> None:
    job.receive(EVENT)
    job.again()


@raftstate.job(name="q")
def child(_: JobContext) -> None:
    pass


@raftstate.job(name="parents")
def parent(job: JobContext) -> None:
    job.receive(EVENT)
    job.call("child", child)


def rows_of(store: raftstate.Client, *names: str) -> list[raftstate.KeyValue]:
    return list(store.range(*prefix_range(("queue", *names)), limit=1_000).kvs)


def found(store: raftstate.Client, **labels: str) -> list[str]:
    return [job.id for job in store.jobs(labels=labels)]


@pytest.mark.parametrize("limits", [{}, {"limit": 2, "limit_per_key": 1, "fair": True}], ids=["free", "fair"])
def test_its_worker_takes_only_the_ordinary_jobs(
    store: raftstate.Client, url: str, release: Program, limits: dict[str, Any]
) -> None:
    queue = store.queue("q", **limits)
    queue.add(id="makes the limits known").delete()
    store.queue(loop).add(id="loop that has waited")
    store.queue(parent).send_or_add("parent", "event")
    JobDriver().run(store, loop, skip=0)
    JobDriver().run(store, parent, skip=0)
    queue.job("loop that has waited").send("event")
    store.queue(loop).add(id="loop")
    queue.send_or_add("sent", "event", key="ann")
    queue.add(id="added, then sent")
    queue.send_or_add("added, then sent", "event")
    for overlap in ("skip", "queue"):
        schedule = queue.add(id=overlap, cron="* * * * * *", overlap=overlap)
    queue.add(id="labelled schedule", cron="* * * * * *", labels={"a": "b"})
    fire_now(store, "q", schedule.id)
    run = schedule.runs()[0].id
    hidden = {row.key: row.mod_revision for row in rows_of(store, "q", "record")}
    assert len(hidden) == 9
    until(lambda: all(now_ms() > ms_of(each.due_at) for each in queue.jobs(status="scheduled")))
    queue.add(id="plain", priority=-1)
    queue.add(id="with a key", key="ann", priority=-1)

    assert release.ask(url, "work", "q") == ["plain", "with a key"]
    assert {row.key: row.mod_revision for row in rows_of(store, "q", "record")}.items() >= hidden.items()
    assert len(rows_of(store, "q", "record")) == len(hidden) + 2

    queue.cancel_all(status="scheduled")
    ran = []
    JobDriver().run({queue: lambda job: ran.append(job.id) or job.receive("event", timeout=1, default=None)})
    assert {run, "sent", "added, then sent", "loop", "loop that has waited"} < set(ran)
    assert {job.status for job in queue.jobs() if job.cron is None} == {"done"}


@pytest.mark.parametrize(
    "limits", [{}, pytest.param({"limit": 2}, marks=pytest.mark.slow)], ids=["free", "limit"]
)
def test_its_worker_leaves_the_job_of_a_killed_worker_alone(
    store: raftstate.Client, url: str, release: Program, limits: dict[str, Any]
) -> None:
    queue = store.queue("q", **limits)
    queue.send_or_add("sent", "event", "hello")
    with started(sys.executable) as process:
        Program(process).ask(url, "die_in_job", "q")
    assert process.returncode == -9
    until(lambda: not queue.stats().workers)
    queue.add(id="plain")

    assert release.ask(url, "work", "q") == ["plain"]
    assert queue.job("sent").status == "running"
    with store.worker(reader):
        assert queue.job("sent").result(120) == "hello"


def test_it_runs_labelled_jobs_and_their_labels_stay(
    store: raftstate.Client, url: str, release: Program
) -> None:
    queue = store.queue("q")
    jobs = [queue.add(data, id=data, labels={"order": "17"}) for data in ("go", "wait")]
    assert release.ask(url, "work", "q") == ["go", "wait"]
    jobs[1].send("event")
    assert release.ask(url, "work", "q") == ["wait"]

    assert [(job.result(0), job.labels()) for job in jobs] == [("the release", {"order": "17"})] * 2
    assert found(store, order="17") == ["go", "wait"]


def test_a_message_is_read_that_comes_while_it_runs_the_job(
    store: raftstate.Client, url: str, release: Program
) -> None:
    def function(job: raftstate.Job) -> object:
        return job.receive("event")

    queue = store.queue("q")
    job = queue.add("wait and hold", id="job")
    job.send("event", "early")
    assert release.ask(url, "work", "q") == "holding"
    assert queue.send_or_add("job", "event", "late")
    assert release.ask() == ["job"]
    assert job.result(0) == "the release"

    with queue.worker(function):
        until(lambda: queue.job("job").round == 2)
        assert job.result(120) == "late"


def test_a_job_that_it_ends_without_reading_any_message_is_dead_and_keeps_them(
    store: raftstate.Client, url: str, release: Program
) -> None:
    queue = store.queue("q")
    job = queue.add("hold", id="job")
    assert release.ask(url, "work", "q") == "holding"
    assert queue.send_or_add("job", "event", "late")
    assert release.ask() == ["job"]

    with store.worker(reader):
        until(lambda: queue.job("job").status == "dead")
        job.retry()
        assert job.result(120) == "late"


def test_its_worker_leaves_a_job_alone_that_has_died_of_an_unread_message(
    store: raftstate.Client, url: str, release: Program
) -> None:
    queue = store.queue("q")
    job = queue.add(id="job")
    queue.work(lambda job: queue.send_or_add(job.id, "event", "late"), until_empty=True)
    assert queue.job("job").status == "dead"
    job.retry()

    assert release.ask(url, "work", "q") == []
    with store.worker(reader):
        assert job.result(120) == "late"


def test_the_rows_that_its_deletes_leave_are_in_no_search_and_go_by_upkeep(
    store: raftstate.Client, url: str, release: Program
) -> None:
    queue, labels = store.queue("q"), {"order": "17"}
    for id in ("stays", "deleted", "replaced", "added anew"):
        queue.add(id=id, labels=labels)
    queue.send_or_add("sent", "event", labels=labels)
    for id in ("deleted", "added anew", "sent"):
        release.ask(url, "delete", "q", id)
    release.ask(url, "add", "q", "replaced", {"replace": True})
    release.ask(url, "add", "q", "added anew", {})
    assert len(rows_of(store, "q", "label")) == 5

    assert found(store, **labels) == ["stays"]
    store.upkeep()
    assert {job.id for job in queue.jobs()} == {"stays", "replaced", "added anew"}
    assert [row.key for row in rows_of(store, "q") if {"deleted", "sent"} & {*unpack(row.key)}] == []

    for id in ("replaced", "added anew"):  # a row stays as long as any job has its id
        queue.job(id).delete()
    store.upkeep()
    assert [unpack(row.key)[-1] for row in rows_of(store, "q", "label")] == ["stays"]


def test_jobs_without_labels_write_the_rows_that_it_writes(tmp_path: Path, release: Program) -> None:
    def writes(program: Program, name: str) -> Counter[tuple[object, ...]]:
        """Return how often each kind of row was put or deleted, for four jobs from start to end."""
        url = f"sqlite:///{tmp_path}/{name}.db"
        with raftstate.connect(url, timeout=60, keys=False) as store:
            first = store.put("first", b"").revision
            kinds = {"plain": {}, "large": {"data": "x" * 2_000}, "owned": {"owner": "ann", "group": "g"}}
            for id, options in {**kinds, "waits": {"data": "wait", "key": "k"}}.items():
                program.ask(url, "add", "q", id, options)
            program.ask(url, "work", "q")
            program.ask(url, "send", "q", "waits")
            assert program.ask(url, "work", "q") == ["waits"]
            store.put("last", b"")
            with store.watch(prefix="", start_revision=first + 1) as events:
                keys = [event.key for event in takewhile(lambda event: event.key != b"last", events)]
        paths = [unpack(key)[2:] for key in keys if key.startswith(pack(("queue",)))]
        return Counter(path[2 if path[0] == "of" else 0] for path in paths if path[0] != "workers")

    with started(sys.executable) as process:
        ours = writes(Program(process), "ours")
    # The message goes through the inbox, and the run that takes it stores that outcome.
    inbox = {"message": 2, "message count": 1, "step wait": 1, "step waited": 1, "step order": 2}
    assert ours == writes(release, "theirs") + Counter(inbox)
    assert ours["step"] == 4
