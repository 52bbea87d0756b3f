"""Jobs that need a person: one that is held, and one whose cancel has left a warning."""

from __future__ import annotations

from unittest.mock import patch

import raftstate
from raftstate.models import Job
from raftstate.models.queue.stored.wait_record import HELD, Tidied
from raftstate.models.queue.worker.recorder import Recorder

REASON = "The step 'pay' has changed <places>. If the job goes on, it may pay twice."
WARNING = "steps 'charge' may not have been undone: the cancel has struck 'refund' in an error's handler"


@raftstate.job(name="invoices")
def invoice(job: raftstate.JobContext) -> str:
    job.receive(raftstate.Topic(HELD, bool), question=REASON)
    return "paid"


@raftstate.job(name="orders")
def order(job: raftstate.JobContext) -> None:
    job.step("charge", int)
    job.receive(raftstate.Topic("shipped", bool), question="Has it been shipped?")


def add_held(store: raftstate.Client, id: str = "held") -> Job:
    job = store.queue(invoice).add(id=id)
    store.work(invoice, until_empty=True)
    return job


def add_warned(store: raftstate.Client, id: str = "warned", owner: str | None = None) -> Job:
    job = store.queue(order).add(id=id, owner=owner)
    store.work(order, until_empty=True)
    job.cancel(tidy=True)
    record_ending = Recorder.record_ending

    def with_warning(self, job, ending, data):
        return record_ending(self, job, Tidied(WARNING) if isinstance(ending, Tidied) else ending, data)

    with patch.object(Recorder, "record_ending", with_warning):
        store.work(order, until_empty=True)
    return job
