"""Builds the worker that runs typed jobs, with one queue for each definition; see `AsyncClient.work`."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator, Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from raftstate._util.sync_wrapper import SyncWrapper
from raftstate.client.jobs.clients import Clients
from raftstate.errors import InvalidArgumentError
from raftstate.models import AsyncJob, AsyncQueue, AsyncWorker, Definition, Job
from raftstate.models.base.arguments import check_whole, duration_s
from raftstate.models.base.steps.blocks import block
from raftstate.models.codec import codec
from raftstate.models.queue.queue import process_pool
from raftstate.models.queue.run.escaping import unwrap_error
from raftstate.models.queue.sync import pool_for_threads
from raftstate.models.queue.typed.base import TypedRun
from raftstate.models.queue.typed.context import AsyncJobContext
from raftstate.models.queue.typed.sync import JobContext
from raftstate.models.queue.worker.lifecycle import Runners
from raftstate.models.queue.worker.pools.pool import ByQueue, Calls, Pool, TaskPool
from raftstate.models.queue.worker.pools.threads import MixedPool
from raftstate.protocol.limits import as_seconds

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient
    from raftstate.client.sync_client import Client

T = TypeVar("T")

SCHEDULE_ID = "@schedule"
"""The id of a definition's schedule in its queue."""


class Serving:
    """Puts a worker together.

    Args:
        client: the store.
        definitions: what it runs.
        hooks: `on_start`, `on_stop` and `on_end`.
        has_schedules: whether it stores the definitions' schedules.
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        definitions: Sequence[Definition],
        hooks: tuple[Any, Any, Any] = (None, None, None),
        has_schedules: bool = True,
    ) -> None:
        store = client._async if isinstance(client, SyncWrapper) else client
        self._client = client
        self._definitions = _distinct(definitions)
        self._has_schedules = has_schedules
        self._clients = Clients(client, store._connect_again)
        chore = store.queue(self._definitions[0])._chore
        self.queues: list[AsyncQueue] = [
            AsyncQueue(store, each._checked(), chore) for each in self._definitions
        ]
        functions = ByQueue(
            (each._settings.rules.name, partial(_run_async if each._is_async else _run, each, self._clients))
            for each in self._definitions
        )
        self._calls = Calls(functions, *hooks).checked()

    def pool(self, size: int, processes: int | None, renew_after: int | None) -> Pool:
        """Return the pool. `size`: the number of tasks or threads."""
        coroutines = [each.name for each in self._definitions if each._is_async]
        if isinstance(self._client, SyncWrapper):
            if coroutines and processes is None:
                raise InvalidArgumentError(
                    f"job {coroutines[0]!r} is a coroutine function; serve it with a client of"
                    " `raftstate.connect_async`, which takes plain functions, too"
                )
            return pool_for_threads(self._calls, self._client._run, size, processes, renew_after)
        check_whole(size, "tasks", 1)
        if pool := process_pool(self._calls, processes, renew_after, "tasks" if size != 8 else None):
            return pool
        if len(coroutines) == len(self._definitions):
            return TaskPool(self._calls, size)
        return MixedPool(self._calls, size, lambda job: Job._for_worker(job, self._run_on_loop))

    def worker(
        self,
        pool: Pool,
        ttl: float | timedelta,
        grace: float | timedelta,
        until_empty: bool,
        wait_for_store: bool = False,
    ) -> AsyncWorker:
        """Return the worker."""
        queues = [(each._rows, each._rules) for each in self.queues]
        chore = self.queues[0]._chore
        name = ", ".join(each.name for each in self.queues)
        grace_s = duration_s(grace, "grace")
        runners = partial(Runners, queues, pool, as_seconds(ttl), chore)
        return AsyncWorker(
            name, self._prepare, self._clients.close, pool, runners, grace_s, until_empty, wait_for_store
        )

    async def _prepare(self) -> None:
        self._loop = asyncio.get_running_loop()
        for queue, definition in zip(self.queues, self._definitions, strict=True):
            await queue._store_worker_limits()
            if self._has_schedules:
                await _store_schedule(queue, definition)

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


def _distinct(definitions: Sequence[Definition]) -> list[Definition]:
    named: dict[str, Definition] = {}
    for each in definitions:
        if not isinstance(each, Definition):
            raise InvalidArgumentError(
                f"a worker takes definitions, got {each!r:.80}; write @raftstate.job above the function, and"
                " give each as an argument of its own"
            )
        if named.setdefault(each.name, each) is not each:
            raise InvalidArgumentError(f"two definitions have the name {each.name!r}; give one of them name=")
    if not named:
        raise InvalidArgumentError("a worker needs at least one definition, as in store.work(research, ask)")
    return list(named.values())


async def _store_schedule(queue: AsyncQueue, definition: Definition) -> None:
    """Make the stored schedule that of the definition. So removing it from the code ends it."""
    new = definition._schedule
    old = await queue.job(SCHEDULE_ID)
    if old is not None and old.cron is not None and (new is None or new.owner != old.owner):
        await old.delete()
    if new is not None:
        await queue.add(
            new.data,
            id=SCHEDULE_ID,
            cron=new.cron,
            zone=new.zone,
            overlap=new.overlap,
            owner=new.owner,
            labels=new.labels,
        )


def _run(definition: Definition, clients: Clients, job: Job) -> codec.Declared:
    shared = TypedRun(job._async, clients)
    if (shape := definition._data_shape).is_unchecked(raw := job._async._data):
        job._async.data = job._run(shared.read(shape, raw, f"the data of {job._async._what}"))
    with _unwrapping_errors(shared):
        result = definition.function(JobContext(job, shared), *_arguments(definition, job._async))
    return codec.Declared(result, definition._result_shape.encode)


async def _run_async(definition: Definition, clients: Clients, job: AsyncJob) -> codec.Declared:
    shared = TypedRun(job, clients)
    if definition._data_shape.is_unchecked(job._data):
        job.data = await shared.read(definition._data_shape, job._data, f"the data of {job._what}")
    with _unwrapping_errors(shared):
        result = await definition.function(AsyncJobContext(job, shared), *_arguments(definition, job))
    return codec.Declared(result, definition._result_shape.encode)


def _arguments(definition: Definition, job: AsyncJob) -> tuple[object, ...]:
    return () if definition._parameter is None else (job.data,)


@block
def _unwrapping_errors(shared: TypedRun) -> Generator[None]:
    """Return the block around a job's function. It raises the original errors in place of `Escaping` ones."""
    try:
        yield
        shared.unawaited.check(has_returned=True)
        if shared.failure is not None:
            raise shared.failure
    except BaseException as error:
        if (carried := unwrap_error(error)) is error:
            raise
        raise carried.with_traceback(error.__traceback__) from carried.__cause__
