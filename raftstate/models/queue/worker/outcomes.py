"""Pure functions that compute a job's next record after a try: done, retried later, or dead.

When a worker dies, nobody knows which of its jobs was the cause, and usually none was. So a try that may have
run together with others is *excused*: it uses up no retry. A job that was excused twice runs alone in its
worker. From then on, the death of the worker counts against it.
"""

from __future__ import annotations

import random

from msgspec.structs import replace

from raftstate.models.base.failures import Failure
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import Store
from raftstate.models.queue.stored.limits import QueueLimits, is_counted
from raftstate.models.queue.stored.record import JobRecord, Rules
from raftstate.models.queue.stored.rows import log

_PAUSE_S_MAX = 3_600.0
_EXCUSED_MAX = 2
"""After this many excused tries, a job runs alone. With 1, losing a large worker's machine would make all its
jobs run one by one.
"""


def must_run_alone(job: JobRecord) -> bool:
    """Return whether a job is suspected of crashing its workers."""
    return job.excused >= _EXCUSED_MAX


def holds_others_back(job: JobRecord) -> bool:
    """Return whether other jobs wait for the end of this try."""
    return job.group is not None or bool(job.slot or job.key_slot)


def after_try(store: Store, rules: Rules, job: JobRecord, outcome: bytes | Failure) -> JobRecord:
    """Return a job's record after a try has returned or failed: done, waiting for a retry, or dead."""
    if isinstance(outcome, bytes):
        return replace(job.ended(store, "done", rules.keep_s).with_result(outcome), failure=None)
    counted = job.tries - job.excused
    if outcome.is_final or job.is_last_try(rules):
        return job.with_outcome("failed", outcome).ended(store, "dead", rules.keep_dead_s)
    job = job.with_outcome("failed", replace(outcome, details=b""))  # the record is written again at each try
    pause_s = min(rules.wait_s * 2.0 ** min(counted - 1, 60), max(rules.wait_s, _PAUSE_S_MAX))
    # Jobs that have failed together should not all come back together.
    due_ms = now_ms() + int(pause_s * random.uniform(1_000, 1_250)) if pause_s else 0
    job = replace(job, status="waiting", worker=0, due_ms=due_ms, was_due_ms=0)
    return delay_until(job, outcome.not_before_ms)


def delay_until(job: JobRecord, at_ms: int) -> JobRecord:
    """Return a waiting job, delayed until at least this time."""
    return replace(job, due_ms=at_ms) if at_ms > max(job.due_ms, now_ms()) else job


def reset_retries(job: JobRecord) -> JobRecord:
    """Return a running job with its retries reset, after it has completed a wait.

    Otherwise the failures of a long-lived job would add up.
    """
    return replace(job, tries=1, excused=0)


def after_requeue(job: JobRecord) -> JobRecord:
    """Return a running job's record after it is put back into the queue. That costs no try."""
    return replace(job, status="waiting", worker=0, tries=job.tries - 1)


def after_loss(store: Store, rules: Rules, job: JobRecord) -> JobRecord:
    """Return a job's record after its worker has died: ready to run again, or dead."""
    job = replace(job, is_keyless=False).with_outcome("lost", Failure("its worker died, or lost its lease"))
    if job.is_shared and rules.retries:  # without retries, a job must never begin twice
        job = replace(job, excused=job.excused + 1)
    elif job.is_last_try(rules):
        return job.ended(store, "dead", rules.keep_dead_s)
    return replace(job, status="waiting", worker=0, due_ms=0)


def counts_late(claimed: JobRecord, stored: JobRecord, limits: QueueLimits) -> bool:
    """Return whether the result of a try that was stopped may still be recorded.

    Args:
        claimed: the job as that try claimed it.
        stored: the job as it is stored.
        limits: those of the queue.
    """
    if holds_others_back(claimed) or is_counted(limits) or not stored.is_under_way:
        return False
    if stored.queued_us != claimed.queued_us:  # it was retried by hand, or replaced
        return False
    started_at = claimed.history[-1].started_at
    if stored.revision == claimed.revision:
        return True
    # This try, and all later ones, must have been lost.
    since = [each for each in stored.attempts if each.started_at == started_at or each.number > claimed.tries]
    return bool(since) and all(each.outcome == "lost" for each in since)


def after_late_result(
    store: Store, rules: Rules, claimed: JobRecord, stored: JobRecord, result: bytes
) -> JobRecord:
    """Return a job's record after the late result of an earlier try has ended it; see `counts_late`."""
    if stored.status == "running" and stored.revision != claimed.revision:
        stored = stored.with_outcome("cancelled")
    job = replace(stored, started_ms=claimed.started_ms, worker_name=claimed.worker_name)
    return after_try(store, rules, job, result)


def log_failure(rules: Rules, job: JobRecord) -> None:
    """Log why the last try of a job has failed, if it has."""
    failure = job.failure
    if failure is None:
        return
    args = rules.name, job.id, job.tries
    if job.status == "cancelled":
        log.warning("queue %r: job %.200r has failed in try %d, and is cancelled: %s", *args, failure.text)
    elif job.status == "dead":
        reason = failure.traceback.rstrip() or failure.text
        log.error("queue %r: job %.200r is dead after try %d: %s", *args, reason)
    else:
        log.warning("queue %r: job %.200r has failed in try %d, and will run again: %s", *args, failure.text)


def log_delayed_cancel(rules: Rules, job: JobRecord) -> None:
    """Log that a tidy cancel must wait for a job's retry, and how to end the job sooner."""
    parent = "" if job.parent is None else f" Its parent {job.parent.id!r:.80} may wait as long."
    log.warning(
        "queue %r: the tidy cancel of job %.200r waits %.0f s for the next try.%s tidy=False ends this"
        " job now, but undoes none of its steps",
        rules.name,
        job.id,
        max(0, job.due_ms - now_ms()) / 1_000,
        parent,
    )
