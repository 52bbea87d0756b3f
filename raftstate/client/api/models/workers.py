"""The calls that run workers for definitions: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast

from raftstate import models
from raftstate._util.sync_wrapper import same_arguments

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient
    from raftstate.client.sync_client import Client


class WorkerCalls:
    """A client's workers for typed jobs, which are imported on first use."""

    def worker(
        self,
        *definitions: models.Definition,
        tasks: int = 8,
        processes: int | None = None,
        renew_after: int | None = None,
        ttl: float | timedelta = 10.0,
        grace: float | timedelta = 5.0,
        until_empty: bool = False,
        wait_for_store: bool = False,
        on_start: Callable[[], object] | None = None,
        on_stop: Callable[[], object] | None = None,
        on_end: Callable[[models.AsyncJob], object] | None = None,
    ) -> models.AsyncWorker:
        """Return a worker that runs jobs in the background, within `async with`. See `work`."""
        from raftstate.client.jobs.serving import Serving

        serving = Serving(cast("AsyncClient", self), definitions, (on_start, on_stop, on_end))
        pool = serving.pool(tasks, processes, renew_after)
        return serving.worker(pool, ttl, grace, until_empty, wait_for_store)

    @same_arguments(worker)
    async def work(self, *definitions: models.Definition, **options: Any) -> None:
        """Run the jobs of some definitions until this call is cancelled, or the process gets SIGTERM.

        The worker first stores the definitions' limits and schedules. Their queues take turns.

        Args:
            definitions: what `raftstate.job` has made. Plain functions run on threads.
            tasks: in asyncio, how many jobs run at once, of all definitions together; 8 by default.
            processes, renew_after, ttl, grace, until_empty, wait_for_store, on_start, on_stop, on_end: see
                `AsyncQueue.work`.

        Raises:
            InvalidArgumentError: an argument is wrong, or an annotation names a type that can't be stored.
            RaftstateError: the store can't be used at the beginning, or refuses this worker for good.
        """
        async with self.worker(*definitions, **options) as worker:
            await worker.wait()


class SyncWorkerCalls:
    """The same for threads."""

    def worker(
        self,
        *definitions: models.Definition,
        threads: int = 1,
        processes: int | None = None,
        renew_after: int | None = None,
        ttl: float | timedelta = 10.0,
        grace: float | timedelta = 5.0,
        until_empty: bool = False,
        wait_for_store: bool = False,
        on_start: Callable[[], object] | None = None,
        on_stop: Callable[[], object] | None = None,
        on_end: Callable[[models.Job], object] | None = None,
    ) -> models.Worker:
        """Return a worker that runs jobs in the background, within `with`. See `work`."""
        from raftstate.client.jobs.serving import Serving

        client = cast("Client", self)
        serving = Serving(client, definitions, (on_start, on_stop, on_end))
        pool = serving.pool(threads, processes, renew_after)
        return models.Worker(serving.worker(pool, ttl, grace, until_empty, wait_for_store), client._run)

    @same_arguments(worker)
    def work(self, *definitions: models.Definition, **options: Any) -> None:
        """Run the jobs of some definitions until Ctrl-C or SIGTERM; see `AsyncClient.work`. `threads`: how
        many run at once. Coroutine functions need `processes`, or a client of `raftstate.connect_async`.
        """
        with self.worker(*definitions, **options) as worker:
            worker.wait()
