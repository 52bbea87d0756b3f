"""The calls that open queues: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar, overload

from raftstate import models
from raftstate._util.sync_wrapper import SyncIterator, SyncWrapper, opening, same_arguments
from raftstate.errors import InvalidArgumentError
from raftstate.protocol.types import Timeout

In = TypeVar("In")
Out = TypeVar("Out")


class QueueCalls:
    """A client's access to queues, which are imported on first use."""

    def queues(self: models.Store) -> AsyncIterator[str]:
        """Return the names of all queues with jobs, workers, limits or a pause, as an async iterator.

        A user with the rights to some queues gets only those, here and from `jobs`.
        """
        from raftstate.models.queue.all_queues import visible_queues

        return visible_queues(self)

    async def jobs(
        self: Any,
        *,
        labels: Mapping[str, str] | None = None,
        owner: str | None = None,
        status: str | None = None,
        timeout: Timeout = None,
    ) -> AsyncIterator[models.AsyncJob]:
        """Return an iterator over the jobs of all queues, queue by queue; see `AsyncQueue.jobs`.

        Their data and results come as plain data. For the types, open `queue(definition).job(job.id)`.
        """
        from raftstate.models.queue.all_queues import visible_queues

        async for name in visible_queues(self, timeout):
            async for job in self.queue(name).jobs(
                labels=labels, owner=owner, status=status, timeout=timeout
            ):
                yield job

    @overload
    def queue(self: models.Store, name: models.Definition[In, Out]) -> models.AsyncQueue[In, Out]: ...
    @overload
    def queue(
        self: models.Store,
        name: str,
        *,
        retries: int = 4,
        wait: float | timedelta = 1.0,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = None,
        keep_dead: float | timedelta = 30 * 86_400,
        limit: int | None = None,
        rate: tuple[int, float | timedelta] | None = None,
        limit_per_key: int | None = None,
        rate_per_key: tuple[int, float | timedelta] | None = None,
        fair: bool | None = None,
        strict: bool = False,
    ) -> models.AsyncQueue: ...
    def queue(
        self: models.Store,
        name: str | models.Definition,
        *,
        retries: int = 4,
        wait: float | timedelta = 1.0,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = None,
        keep_dead: float | timedelta = 30 * 86_400,
        limit: int | None = None,
        rate: tuple[int, float | timedelta] | None = None,
        limit_per_key: int | None = None,
        rate_per_key: tuple[int, float | timedelta] | None = None,
        fair: bool | None = None,
        strict: bool = False,
    ) -> models.AsyncQueue:
        """Return a queue of jobs. Nothing is sent yet, and the queue need not exist.

        The arguments from `retries` to `keep_dead` are not stored, so each worker uses the values that it was
        given. The limits, from `limit` to `fair`, hold for all workers together: the first `add` or worker of
        this object stores those that are not None, unless `AsyncQueue.set_limits` has set others. Times are
        seconds, or a `timedelta`.

        If a worker dies, its jobs count towards a `limit` until the worker's `ttl` has passed. A `rate`
        counts retries, and needs clocks that agree. Jobs with neither a key nor an owner are exempt from the
        limits per key. A worker's `keep` also holds for a job that another program cancels, if that worker
        has run the job.

        With `strict`, a new call first waits up to ten seconds for the job's other tasks to make their stored
        calls. Some stored calls are not required: those from before a `retry(from_step=)`, and those after a
        failed step. A stored wait that received nothing blocks only a new wait of the same kind.

        Args:
            name: the queue's name, 1 to 70 bytes. Or a definition of `raftstate.job`, which has all the
                settings; then the data and the results of its jobs have types.
            retries: how often a job runs again after it has failed, or its worker has died. Unless this is 0,
                the first two deaths of a worker that runs several jobs at once don't count.
            wait: seconds before the first retry. The wait doubles each time, up to an hour.
            timeout: seconds after which a try counts as failed; None: no limit.
            keep: seconds for which a job that is done or cancelled stays, with its id and its result. None:
                a day, or 30 days if it has a payment and an id that you chose; see `idempotency_key`.
            keep_dead: the same for a dead job.
            limit: how many jobs may run at once.
            rate: how many jobs may begin in a period, such as (100, 60).
            limit_per_key: a `limit` for each key or owner; see `AsyncQueue.add`. It implies `fair`.
            rate_per_key: a `rate` for each key or owner. It implies `fair`.
            fair: let keys and owners take turns. Priorities then hold only within each.
            strict: refuse a new step, wait or child while there are stored ones that this run has not asked
                for. So renaming a finished step can't repeat its work. Give it to each worker.

        Returns:
            See `raftstate.models.AsyncQueue`.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
        """
        from raftstate.models.agent.timeouts import keep_firing
        from raftstate.models.queue.settings import Settings, given_limits
        from raftstate.models.queue.stored.rows import recent_queues

        limits = given_limits(limit, rate, limit_per_key, rate_per_key, fair)
        if not isinstance(name, models.Definition):
            if callable(name):
                raise InvalidArgumentError(
                    f"a queue takes a name or a definition, got {name!r:.80}; write @raftstate.job above"
                    " the function",
                    field="name",
                )
            settings = Settings.of(name, retries, wait, timeout, keep, keep_dead, strict, limits)
            return models.AsyncQueue(self, settings, partial(keep_firing, self))
        if limits or (retries, wait, timeout, keep, keep_dead, strict) != _DEFAULTS:
            raise InvalidArgumentError(f"job {name.name!r} has its settings; give them to @raftstate.job")
        # Only workers store a definition's limits. A program that adds jobs may have older code.
        settings = name._checked()._replace(limits={})
        # Programs open such a queue for each job that they add. New rows would read its limits each time.
        # The client keeps no definition, because that may hold a request's objects.
        if "_recent_queues" not in vars(self):
            vars(self)["_recent_queues"] = recent_queues(self)
        rows = vars(self)["_recent_queues"](settings.rules.name)
        return models.AsyncQueue(self, settings, partial(keep_firing, self), rows)


_DEFAULTS = 4, 1.0, None, None, 30 * 86_400, False


M_co = TypeVar("M_co", bound=QueueCalls, covariant=True)


class SyncQueueCalls(SyncWrapper[M_co]):
    """The same for threads."""

    queues = opening(QueueCalls.queues, SyncIterator[str])

    @same_arguments(QueueCalls.jobs)
    def jobs(self, **filters: Any) -> Iterator[models.Job]:
        """Return the jobs of all queues, as an iterator; see `AsyncClient.jobs`."""
        return (models.Job(job, self._run) for job in SyncIterator(self._async.jobs(**filters), self._run))

    @overload
    def queue(self, name: models.Definition[In, Out]) -> models.Queue[In, Out]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        retries: int = 4,
        wait: float | timedelta = 1.0,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = None,
        keep_dead: float | timedelta = 30 * 86_400,
        limit: int | None = None,
        rate: tuple[int, float | timedelta] | None = None,
        limit_per_key: int | None = None,
        rate_per_key: tuple[int, float | timedelta] | None = None,
        fair: bool | None = None,
        strict: bool = False,
    ) -> models.Queue: ...
    @same_arguments(QueueCalls.queue)  # type: ignore[misc]  # mypy sees only its first overload
    def queue(self, *args: Any, **settings: Any) -> models.Queue:
        """Return a queue of jobs; see `AsyncClient.queue`."""
        inner: Any = self._async
        return models.Queue(inner.queue(*args, **settings), self._run)
