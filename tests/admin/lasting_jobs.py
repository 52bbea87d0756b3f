"""An owner's jobs with labels, messages of `send_or_add`, kept rounds and a schedule that skips.

`fill` adds them, `seen` reads them, and `check_going_on` runs them. Only their labels have the text `MARK`.
"""

from __future__ import annotations

from typing import Any

import raftstate
from raftstate import JobContext, Topic
from raftstate.models.queue.stored.schedules import fire
from raftstate.testing import JobDriver

MARK = "LABELLED"
EVENT = Topic("event", str)
QUEUES = "subscription", "invoice", "webhook", "report"


@raftstate.job
def invoice(_: JobContext, month: str) -> str:
    return f"invoice of {month}"


@raftstate.job(keep_rounds=2)
def subscription(job: JobContext) -> None:
    month = job.receive(EVENT)
    job.set_labels({"paid": f"{MARK} {month}"})
    job.log(month)
    job.emit("paid", month)
    job.step(f"charge {month}", str.upper, month)
    job.call("invoice", invoice, month)
    job.again()


@raftstate.job
def webhook(job: JobContext, data: str) -> str:
    event = job.receive(EVENT)
    job.log(f"{event} with {data[:5]}")
    return event


def labels_of(owner: str) -> dict[str, str]:
    """Return the label that all of an owner's jobs have."""
    return {f"{MARK} customer": f"{MARK} {owner}"}


def all_labels(owner: str) -> list[tuple[str, str]]:
    """Return each label that `fill` sets, also those that a job replaces."""
    return [*labels_of(owner).items(), *(("paid", f"{MARK} {each}") for each in ("jan", "feb", "mar", "apr"))]


def send(store: raftstate.Client, owner: str, name: str, event: str) -> bool:
    """Send an event to the owner's job of this name. The event is its own id."""
    queue = store.queue(subscription if name == "loop" else webhook)
    data = None if name == "loop" else event.ljust(2_000, ".")  # so large that they get a row of their own
    return queue.send_or_add(
        f"{owner} {name}", EVENT, event, data=data, message_id=event, owner=owner, labels=labels_of(owner)
    )


def work(store: raftstate.Client) -> None:
    JobDriver().run(store, subscription, invoice, webhook, skip=0)


def fire_now(store: raftstate.Client, queue: str, id: str) -> None:
    """Let a schedule's next time come."""
    schedule = store.queue(queue).job(id)._async
    store._run(schedule._rows.read_limits())
    assert store._run(fire(schedule._rows, schedule._record))


def fill(store: raftstate.Client, *owners: str) -> None:
    for owner in owners:
        for month in ("jan", "feb", "mar", "apr"):
            send(store, owner, "loop", month)
        send(store, owner, "done", "first")
    work(store)
    for owner in owners:
        for event in ("first", "other"):
            send(store, owner, "unread", event)
        reports, labels = store.queue("report"), labels_of(owner)
        reports.add(id=f"{owner} plain", owner=owner, labels=labels)
        reports.add(id=f"{owner} yearly", cron="@yearly", overlap="skip", owner=owner, labels=labels)
        for _ in range(2):
            fire_now(store, "report", f"{owner} yearly")


def seen(store: raftstate.Client, owner: str) -> dict[str, Any]:
    """Return the jobs that a search by the owner's label finds, by their ids."""
    return {job.id: _describe(job) for job in store.jobs(labels=labels_of(owner))}


def _describe(job: raftstate.Job) -> dict[str, Any]:
    rounds = job.rounds()
    return {
        "job": (job.status, job.owner, job.data, job.round, job.overlap, job.due_at),
        "has a mailbox": job._async._record.has_mailbox,
        "labels": job.labels(),
        "runs": job.runs(),
        "logs": job.logs(),
        "rounds": rounds,
        "timelines": [[(it.kind, it.name) for it in job.timeline(round=each.number)] for each in rounds],
    }


def check_going_on(store: raftstate.Client, owner: str) -> None:
    """Check that the jobs of `fill` still keep their promises. This changes them."""
    loop = store.queue(subscription).job(f"{owner} loop")
    assert [each.number for each in loop.rounds()] == [3, 4]
    assert "charge mar" in [each.name for each in loop.timeline(round=3)]
    assert loop.id in _ids(store, {"paid": f"{MARK} apr"})

    known = ("loop", "jan"), ("done", "first"), ("unread", "other")
    assert [send(store, owner, *each) for each in known] == [False] * 3
    assert send(store, owner, "loop", "may")
    assert send(store, owner, "done", "later")
    work(store)

    assert [each.number for each in loop.rounds()] == [4, 5]
    assert [each.message for each in loop.logs()] == ["apr", "may"]
    with loop.events() as events:
        assert [next(events).data for _ in range(2)] == ["apr", "may"]
    assert loop.id in _ids(store, {"paid": f"{MARK} may"}) - _ids(store, {"paid": f"{MARK} apr"})
    done, unread = (store.queue(webhook).job(f"{owner} {name}") for name in ("done", "unread"))
    assert [each.message for each in done.logs()] == ["first with first", "later with later"]
    assert [each.message for each in unread.logs()] == ["first with first", "other with other"]
    assert (done.result(0), unread.result(0)) == ("later", "other")

    schedule = store.queue("report").job(f"{owner} yearly")
    fire_now(store, "report", schedule.id)
    runs = schedule.runs()
    assert [each.status for each in runs] == ["skipped", "skipped", "waiting"]
    assert store.queue("report").job(runs[-1].id).cancel()
    fire_now(store, "report", schedule.id)
    assert schedule.runs()[0].status == "waiting"
    assert schedule.runs()[0].id in _ids(store, labels_of(owner))


def _ids(store: raftstate.Client, labels: dict[str, str]) -> set[str]:
    return {job.id for job in store.jobs(labels=labels)}
