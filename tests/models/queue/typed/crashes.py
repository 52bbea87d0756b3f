"""A job that kills its process within a step. Child processes import it."""

import os
import signal

import raftstate
from tests.support.waiting import until


def crash_once_shown(url, queue):
    with raftstate.connect(url) as store:
        job = store.queue(queue).job("only")
        until(lambda: any(event.running for event in job.timeline()))
        if queue == "cancelled":
            job.cancel(tidy=True)
    os.kill(os.getpid(), signal.SIGKILL)


def crashing(job):
    if len(job.attempts()) == 1:
        job.step("charge", crash_once_shown, job.data, job.queue)
    job.step("charge card", int)
    job.step("ship", int)
