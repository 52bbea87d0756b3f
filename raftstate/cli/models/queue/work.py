"""queue work: runs a worker."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from typing import Annotated, Any

import click

from raftstate._connect import connect_async
from raftstate.cli._shared.common import tell
from raftstate.cli._shared.functions import imported, imported_module
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client.runtime.event_loops import run_for
from raftstate.errors import InvalidArgumentError
from raftstate.models import Definition
from raftstate.models.codec.signatures import signature_of
from raftstate.models.interface.jobs import needs_asyncio
from raftstate.models.queue.queue import GRACE_S, TTL_S

_TASKS = 8
_POOL_SIZE_MAX = 100_000
"""A worker starts all its threads or processes at once, so a mistyped number would exhaust the machine."""


def work(
    options: ClusterOptions,
    function: Annotated[str, Argument(metavar="MODULE[:FUNCTION]")],
    queue: Annotated[str | None, Option(show_default="the function's name")] = None,
    concurrency: Annotated[int, Option(min=1, show_default=f"1, or {_TASKS} for async definitions")] = 1,
    processes: Annotated[int | None, Option(min=1, show_default="none")] = None,
    renew_after: Annotated[int | None, Option(min=1, show_default="never")] = None,
    retries: Annotated[int | None, Option(min=0, show_default="4")] = None,
    wait: Annotated[float | None, Option(min=0, show_default="1")] = None,
    job_timeout: Annotated[float | None, Option(min=0, show_default="no limit")] = None,
    keep: Annotated[float | None, Option(min=0, show_default="a day")] = None,
    keep_dead: Annotated[float | None, Option(min=0, show_default="30 days")] = None,
    ttl: Annotated[float, Option(min=1)] = TTL_S,
    grace: Annotated[float, Option(min=0)] = GRACE_S,
    until_empty: bool = False,
    wait_for_store: bool = False,
) -> None:
    """Run the jobs of a module's definitions, or a function for each job of a queue, until Ctrl-C or SIGTERM.

    A definition is a function with @raftstate.job. It has its own queue and settings, so --queue and the
    options from --retries to --keep-dead are only for plain functions.

    If a plain function uses the store, it opens its own client. That client doesn't see --url, so set
    RAFTSTATE_URL.

    Args:
        function: A module, for all its definitions. Or one definition, or a function that takes a job. The
            module may be in this folder.
        queue: The queue's name.
        concurrency: How many jobs run at once: on threads, or as tasks of asyncio.
        processes: Run jobs in this many child processes instead. Then a timeout kills the job's process, and
            a crash affects only one job.
        renew_after: Replace a child process after so many jobs.
        retries: How often a job runs again after it has failed.
        wait: Seconds before the first retry. The wait doubles each time, up to an hour.
        job_timeout: Seconds after which a try counts as failed.
        keep: Seconds to keep a job that is done.
        keep_dead: Seconds to keep a dead job.
        ttl: If this process dies, its jobs begin again elsewhere after so many seconds.
        grace: Seconds that jobs may still run after Ctrl-C or SIGTERM.
        until_empty: End when no job waits or runs. Waits without a timeout don't count.
        wait_for_store: If the store is away at the start, wait for it instead of ending with an error.
    """
    if processes and concurrency > 1:
        raise click.BadParameter("give --concurrency or --processes, not both")
    _check_pool_size(processes, "--processes", "processes")
    definitions = _definitions_in(function)
    given = {"retries": retries, "wait": wait, "timeout": job_timeout, "keep": keep, "keep_dead": keep_dead}
    queue_options: dict[str, Any] = {each: value for each, value in given.items() if value is not None}
    run_options: dict[str, Any] = {"ttl": ttl, "grace": grace, "until_empty": until_empty}
    run_options |= {"processes": processes, "renew_after": renew_after, "wait_for_store": wait_for_store}
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")  # unless the module has done so
    if definitions:
        if queue_options or queue:
            raise click.BadParameter(
                "a definition has its own queue and settings; give them to @raftstate.job"
            )
        source = click.get_current_context().get_parameter_source("concurrency")
        is_default = source is click.ParameterSource.DEFAULT
        _run_definitions(options, definitions, None if is_default else concurrency, run_options)
        return
    job_function = _import_job_function(function)
    name = queue or function.rpartition(":")[2]
    uses_tasks = inspect.iscoroutinefunction(job_function) and not processes
    if not uses_tasks:
        _check_pool_size(concurrency, "--concurrency", "threads")
    origin = "" if queue else " (the function's name; --queue names another)"
    tell(f"working on queue {name!r}{origin}; interrupt to stop")

    async def as_tasks() -> None:
        async with connect_async(options.url, timeout=options.timeout) as store:
            await store.queue(name, **queue_options).work(job_function, tasks=concurrency, **run_options)

    if uses_tasks:
        run_for(options.url, as_tasks())
        return
    with options.client() as client:
        client.queue(name, **queue_options).work(job_function, threads=concurrency, **run_options)


def _check_pool_size(size: int | None, option: str, what: str) -> None:
    if size is not None and size > _POOL_SIZE_MAX:
        raise InvalidArgumentError(
            f"a worker can have at most {_POOL_SIZE_MAX:,} {what}; give a lower {option}"
        )


def _definitions_in(path: str) -> list[Definition]:
    """Return the definitions that MODULE has, or the one that MODULE:NAME is; empty: that is a function."""
    if ":" in path:
        found = imported(path, "shop:send_mail")
        return [found] if isinstance(found, Definition) else []
    named = vars(imported_module(path, path, "shop or shop:send_mail")).values()
    definitions = list(dict.fromkeys(each for each in named if isinstance(each, Definition)))
    if definitions:
        return definitions
    raise InvalidArgumentError(
        f"module {path!r} has no definition of @raftstate.job; for a plain function give MODULE:FUNCTION,"
        " such as shop:send_mail"
    )


def _run_definitions(
    options: ClusterOptions,
    definitions: list[Definition],
    concurrency: int | None,
    run_options: dict[str, Any],
) -> None:
    coroutines = [each for each in definitions if needs_asyncio(each)]
    if not coroutines:
        _check_pool_size(concurrency, "--concurrency", "threads")
    names = ", ".join(repr(each.name) for each in definitions)
    tell(f"working on queue{'s' * (len(definitions) > 1)} {names}; interrupt to stop")

    async def as_tasks() -> None:
        async with connect_async(options.url, timeout=options.timeout) as store:
            tasks = concurrency or (_TASKS if coroutines == definitions else 1)
            await store.work(*definitions, tasks=tasks, **run_options)

    if coroutines and not run_options["processes"]:
        run_for(options.url, as_tasks())
        return
    with options.client() as client:
        client.work(*definitions, threads=concurrency or 1, **run_options)


def _import_job_function(path: str) -> Callable[..., Any]:
    found = imported(path, "shop:send_mail")
    name = path.partition(":")[2]
    if not _takes_a_job(found):  # a worker would fail with every job, until the whole queue is dead
        raise InvalidArgumentError(
            f"{path} must take one argument, as in `def {name}(job)`; what was added is `job.data`"
        )
    return found


def _takes_a_job(function: Callable[..., Any]) -> bool:
    try:
        signature_of(function, follow_wrapped=False).bind(None)  # a decorator may add arguments
    except TypeError:
        return False
    except ValueError:
        return True  # a compiled function may have no signature
    return True
