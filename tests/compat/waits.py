"""Jobs that wait in every way, and the calls that let them go on. This module uses only ef8d5cf5's API.

Stored jobs replay these functions, and stored errors name these classes. So add programs, but don't change
or move the existing ones.

`main` takes the arguments `COMMAND URL EFFECTS`. Import this module to call it, so that the errors' classes
are not in `__main__`. The commands are:

    fill      run all jobs up to their waits, and end by SIGKILL
    record    the same, and add two jobs whose waits end in seconds. A busy machine may be too slow for that
    work      unblock all jobs, and work until stdin is closed
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import raftstate
from raftstate import Client, Job, Queue

LONG_S = 90 * 365 * 86_400
SHORT_S = 5
"""Longer than `fill` needs to stop its workers."""
TIMEOUT_S = 120
QUEUES = ("orders", "parts", "crashed")
"""Parents are in the first, and their children in the second."""


class DeclinedError(Exception):
    """An error with attributes, and with a constructor that does not take its `args`."""

    def __init__(self, *, code: int) -> None:
        super().__init__(f"declined with {code}")
        self.code = code
        self.details = {"retry": False}


class Programs:
    """The functions of all jobs. A job's data is the name of its method, a label, and arguments.

    Each step appends a line to the file `effects`. Its result ends in "before" or "after", so a job's result
    shows which steps were stored. Steps that fail do so only before.
    """

    def __init__(self, effects: Path, *, before: bool) -> None:
        self._effects, self._before = effects, before

    def __call__(self, job: Job) -> Any:
        method, _, *arguments = job.data
        return getattr(self, method)(job, *arguments)

    def _effect(self, job: Job, name: str, error: Exception | None = None) -> str:
        with self._effects.open("a") as file:
            file.write(f"{job.data[1]}: {name}\n")
        if error is not None and self._before:
            raise error
        return f"{name} {'before' if self._before else 'after'}"

    def _step(self, job: Job, name: str, error: Exception | None = None) -> str:
        return job.step(name, self._effect, job, name, error)

    def _start(self, job: Job, method: str, *arguments: Any) -> Job:
        return job.start(method, "parts", [method, f"{job.data[1]}/{method}", *arguments])

    def plain(self, job: Job) -> Any:
        return self._step(job, "pack")

    def sleeps(self, job: Job, seconds: float = LONG_S) -> Any:
        charged = self._step(job, "charge")
        job.sleep("rest", seconds)
        return [charged, self._step(job, "ship")]

    def receives(self, job: Job, options: dict[str, Any] | None = None) -> Any:
        charged = self._step(job, "charge")
        return [charged, job.receive("approval", **options or {}), self._step(job, "ship")]

    def reads_inbox(self, job: Job) -> Any:
        first = job.receive("first", topic="note")
        job.sleep("rest", LONG_S)
        return [first, *(job.receive(name, topic="note") for name in ("second", "third", "fourth"))]

    def timed_out(self, job: Job) -> Any:
        default = job.receive("hint", timeout=0.01, default="no hint")
        try:
            job.receive("approval", timeout=0.01)
        except raftstate.DeadlineError:
            refunded = self._step(job, "refund")
            return [default, refunded, job.receive("late", topic="approval")]
        return self._step(job, "ship")

    def keeps_error(self, job: Job) -> Any:
        try:
            return self._step(job.with_options(keep_errors=DeclinedError), "charge", DeclinedError(code=51))
        except raftstate.StepFailedError:
            invoiced = self._step(job, "invoice")
            job.sleep("rest", LONG_S)
            return [invoiced, self._step(job, "ship")]

    def catches(self, job: Job) -> Any:
        found: list[Any] = []
        try:
            self._step(job, "look up", KeyError("sku"))
        except KeyError as error:
            found.append(error.args[0])
        try:
            self._step(job.with_options(retries=1, wait=0), "charge", DeclinedError(code=51))
        except DeclinedError as error:
            found += [str(error), error.code, error.details]
        job.sleep("rest", LONG_S)
        return found

    def polls(self, job: Job) -> Any:
        for number in range(5):
            try:
                return [number, self._step(job, "poll", ConnectionError("not yet"))]
            except ConnectionError:
                job.sleep(f"rest {number}", LONG_S if number == 1 else 0.01)
        return "never"

    def reports(self, job: Job) -> Any:
        job.log("charging", level="warning", type="note")
        charged = self._step(job, "charge")
        job.progress(0.5)
        job.sleep("rest", LONG_S)
        job.log("shipping")
        job.progress(1.0)
        return charged

    def loops(self, job: Job, found: list[Any]) -> Any:
        found = [*found, self._step(job, "charge"), job.receive("tick")]
        if len(found) < 6:
            job.again([*job.data[:2], found])
        return found

    def joins(self, job: Job) -> Any:
        children = [self._start(job, method) for method in ("plain", "receives", "delegates")]
        return [job.join("all", children, timeout=LONG_S), self._step(job, "ship")]

    def delegates(self, job: Job) -> Any:
        return job.join("all", [self._start(job, "sleeps")])

    def races(self, job: Job) -> Any:
        first = job.join("first", [self._start(job, "sleeps"), self._start(job, "plain")], first=True)
        job.sleep("rest", LONG_S)
        return first

    def joins_late(self, job: Job) -> Any:
        """One child is dead and the other waits, so the join has not ended."""
        children = [self._start(job, "receives"), self._start(job, "fails")]
        try:
            return job.join("all", children)
        except ValueError as error:
            return [str(error), self._step(job, "refund")]

    def caught_joins(self, job: Job) -> Any:
        found, slow = [], self._start(job, "sleeps")
        try:
            job.join("dead", [self._start(job, "fails")])
        except ValueError as error:
            found.append(str(error))
        try:
            job.join("impatient", [slow], timeout=0.01)
        except raftstate.DeadlineError:
            found.append("too slow")
        return [*found, job.join("patient", [slow])]

    def undoes(self, job: Job, with_child: bool = False) -> Any:
        self._step(job, "book")
        if with_child:
            self._start(job, "undoes")
        try:
            job.receive("arrival")
        except raftstate.JobCancelledError:
            self._step(job, "release")
            job.receive("released")
            self._step(job, "refund")
            raise
        return self._step(job, "check in")

    def fails(self, job: Job) -> Any:
        return [self._step(job, "charge"), self._step(job, "ship", ValueError("no stock"))]

    def fails_after_wait(self, job: Job) -> Any:
        return [job.receive("approval"), *self.fails(job)]

    def fails_by_child(self, job: Job) -> Any:
        return job.join("all", [self._start(job, "plain"), self._start(job, "fails")])

    def crashes(self, job: Job) -> Any:
        found = [self._step(job, "charge"), job.receive("approval"), self._step(job, "pack")]
        if self._before:
            os.kill(os.getpid(), signal.SIGKILL)
        return [*found, self._step(job, "ship")]


def queue(store: Client, name: str) -> Queue:
    retries = 1 if name == "crashed" else 0
    return store.queue(name, retries=retries, wait=0, keep=LONG_S, keep_dead=LONG_S)


def jobs(store: Client) -> dict[str, Job]:
    """Return all jobs by their labels. A child's label is its parent's, a slash, and its method.

    The list may lack a job whose status changes meanwhile.
    """
    found = {job.data[1]: job for name in QUEUES for job in queue(store, name).jobs()}
    return dict(sorted(found.items()))


@contextmanager
def working(store: Client, programs: Programs, names: tuple[str, ...] = QUEUES) -> Iterator[None]:
    """Run a worker for each queue."""
    with ExitStack() as workers:
        for name in names:
            workers.enter_context(queue(store, name).worker(programs, threads=2, grace=TIMEOUT_S))
        yield


def wait_for(list_jobs: Callable[[], dict[str, Job]], wanted: dict[str, str]) -> None:
    """Wait until each of these jobs has this status, or is in the wait with this name."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        found = {
            label: job.waiting_for[0].name if job.status == "waiting" and job.waiting_for else job.status
            for label, job in list_jobs().items()
        }
        wrong = {label: found.get(label) for label in wanted if found.get(label) != wanted[label]}
        if not wrong:
            return
        assert time.monotonic() < deadline, f"these jobs are stuck: {wrong}"
        time.sleep(0.05)


def fill(store: Client, effects: Path, *, with_short_waits: bool) -> None:
    """Add all jobs, and run them until they wait or are dead. Then kill this process within a job."""
    programs, orders, wanted = Programs(effects, before=True), queue(store, "orders"), {}
    list_jobs = partial(jobs, store)

    def add(label: str, state: str, method: str, *arguments: Any, **options: Any) -> Job:
        wanted[label] = state
        return orders.add([method, label, *arguments], id=label, **options)

    add("sleep", "rest", "sleeps", group="g")
    add("behind the sleep", "waiting", "plain", group="g")
    add("receive", "approval", "receives")
    add("question", "approval", "receives", {"timeout": LONG_S, "question": {"ship": 7}}, owner="ann")
    add("woken timeout", "approval", "receives", {"timeout": LONG_S, "default": "nobody", "topic": "ok"})
    answered = add("answered", "approval", "receives")
    inbox = add("inbox", "rest", "reads_inbox", owner="ann")
    for number in (1, 2, 3):
        inbox.send("note", number, id=f"note {number}")
    add("timed out", "late", "timed_out")
    add("kept error", "rest", "keeps_error")
    add("caught errors", "rest", "catches", owner="ann")
    add("poll", "rest 1", "polls")
    add("logs", "rest", "reports")
    loop = add("again", "tick", "loops", [])
    add("join", "all", "joins", owner="bob")
    wanted |= {"join/plain": "done", "join/receives": "approval", "join/delegates": "all"}
    add("race", "rest", "races")
    wanted |= {"join/delegates/sleeps": "rest", "race/sleeps": "rest", "caught joins/sleeps": "rest"}
    add("late join", "all", "joins_late")
    wanted |= {"late join/receives": "approval", "late join/fails": "dead"}
    add("caught joins", "patient", "caught_joins")
    undoing = add("undoing", "arrival", "undoes", True)
    wanted["undoing/undoes"] = "arrival"
    to_undo = add("to undo", "arrival", "undoes")
    add("to cancel", "all", "delegates")
    wanted["to cancel/sleeps"] = "rest"
    add("dead", "dead", "fails")
    add("dead after a wait", "dead", "fails_after_wait").send("approval", "early")
    add("dead of a child", "dead", "fails_by_child")
    add("dead of a timeout", "dead", "receives", {"timeout": 0.01})
    with working(store, programs, ("orders", "parts")):
        wait_for(list_jobs, wanted)
        loop.send("tick", 1)
        undoing.cancel(tidy=True)
        wanted |= {"undoing": "released", "undoing/undoes": "released"}
        while orders.job("again").data[2] == []:
            time.sleep(0.05)
        wait_for(list_jobs, wanted)
        if with_short_waits:
            add("due sleep", "rest", "sleeps", SHORT_S)
            add("due timeout", "approval", "receives", {"timeout": SHORT_S, "default": "nobody"})
            wait_for(list_jobs, wanted)
    wait_for(list_jobs, wanted)
    answered.send("approval", "early")
    to_undo.cancel(tidy=True)
    crashed = queue(store, "crashed")
    crashed.add(["crashes", "crashed"], id="crashed").send("approval", "early")
    crashed.work(programs, ttl=2)


def unblock(store: Client) -> None:
    """Give each job all that it needs to end."""
    found = jobs(store)
    found["to cancel"].cancel()
    for label in ("sleep", "woken timeout", "inbox", "kept error", "caught errors", "poll", "logs", "race"):
        assert found[label].wake(), label
    for label in ("join/delegates/sleeps", "race/sleeps", "caught joins/sleeps"):
        assert found[label].wake(), label
    for label in ("receive", "question", "timed out", "join/receives", "late join/receives"):
        assert found[label].send("approval", "yes"), label
    assert [found["inbox"].send("note", number, id=f"note {number}") for number in (1, 3, 4)] == [0, 0, 1]
    for number in (2, 3):
        found["again"].send("tick", number)
    for label in ("undoing", "undoing/undoes", "to undo"):
        found[label].send("released")
    for label in ("dead", "dead after a wait", "dead of a child/fails", "dead of a child"):
        assert found[label].retry(), label


def read(store: Client) -> dict[str, Any]:
    """Return what users see of each job, as JSON. None of it depends on the day of the test."""
    found = {
        label: {
            "job": _some(job, "data owner group error error_type"),
            "status": job.status,
            "waits": [_some(each, "kind name topic question since until") for each in job.waiting_for],
            "parent": job.parent and _some(job.parent, "queue id"),
            "children": sorted(_some(each, "queue id") for each in job.children()),
            "steps": [event.name for event in job.timeline() if event.kind == "step"],
            "logs": [_some(line, "message level type") for line in job.logs()],
            "progress": job.last_progress(),
        }
        for label, job in jobs(store).items()
        if label != "crashed"
    }
    return json.loads(json.dumps(found, default=str))


def _some(value: Any, names: str) -> list[Any]:
    return [getattr(value, name) for name in names.split()]


def main() -> None:
    """Run as the module's docstring describes."""
    command, url, effects = sys.argv[1:]
    with raftstate.connect(url, timeout=60) as store:
        if command != "work":
            fill(store, Path(effects), with_short_waits=command == "record")
        unblock(store)
        with working(store, Programs(Path(effects), before=False)):
            print(raftstate.__file__, flush=True)
            sys.stdin.read()
