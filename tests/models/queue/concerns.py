"""Jobs that need a person after a deploy: one that is held, and one whose cancel has left a warning."""

from __future__ import annotations

import raftstate
from raftstate.models import Job

SHIPPED = raftstate.Topic("shipped", bool)
REASON = (
    "It is being cancelled, and a deploy has put the new call '<audit>' before the recorded 'charge'. If the"
    " call was added, answer true: it runs, and the cancel comes later. If the recorded calls were removed,"
    " answer false: the new call gets the cancel. If one was renamed, give it its old name."
)
WARNING = (
    "'charge' may not have been undone: the function has not come to the finished 'charge'; a deploy has"
    " put '<audit>' before recorded calls. Define the job without cancel_scope=\"call\""
)


def release(name: str, *, has_audit: bool, **options):
    @raftstate.job(name=name, **options)
    def sale(job: raftstate.JobContext) -> None:
        if has_audit:
            job.step("<audit>", int)
        job.step("charge", int)
        try:
            job.receive(SHIPPED, question="Has it been shipped?")
        except raftstate.JobCancelled:
            job.step("refund", int)
            raise

    return sale


order = release("orders", has_audit=False, cancel_scope="call")
invoice = release("invoices", has_audit=False)
new_order = release("orders", has_audit=True, cancel_scope="call")
new_invoice = release("invoices", has_audit=True)


def add_cancelled(store: raftstate.Client, definition, *ids: str, owner: str | None = None) -> list[Job]:
    """Add jobs that have charged, and have then got a tidy cancel that no worker has seen."""
    jobs = [store.queue(definition).add(id=id, owner=owner) for id in ids]
    store.work(definition, until_empty=True)
    for job in jobs:
        job.cancel(tidy=True)
    return jobs


def add_held(store: raftstate.Client, *ids: str) -> list[Job]:
    jobs = add_cancelled(store, invoice, *ids)
    store.work(new_invoice, until_empty=True)
    return jobs


def add_warned(store: raftstate.Client, id: str = "warned", owner: str | None = None) -> Job:
    [job] = add_cancelled(store, order, id, owner=owner)
    store.work(new_order, until_empty=True)
    return job
