"""Jobs: adding them, running them, and looking at a queue."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

from bench.features import floors
from bench.features.feature import Call, Feature, Peer, Sizes, on
from bench.features.stage import TIMEOUT_S, Engine, Stage

ADDED = Sizes("jobs added", 20, 20)
WORKED_OFF = Sizes("jobs run", 2, 2)
WAITING = Sizes("jobs", 55, 60)
_PAGE = 50
_LATE = 20
"""So many jobs of a queue are the last ones, have one owner, and have a rare label."""
_ENGINES: tuple[Engine, ...] = "nodes", "folder", "sqlite", "postgres"


def _lone(stage: Stage) -> Call:
    queue = stage.store.queue(stage.servers.new_name())
    stage.enter_context(queue.worker(lambda job: job.data))
    return Call(lambda: queue.add(1).result(timeout=TIMEOUT_S))


def _three_puts(stage: Stage) -> Call:
    """A job is added, claimed and ended, each with a commit."""
    return Call(lambda: [stage.store.put(stage.name, b"") for _ in range(3)])


def _add(stage: Stage) -> Call:
    queue = stage.store.queue(stage.servers.new_name())
    return Call(lambda: queue.add({"number": 1}))


def _add_all(stage: Stage, queue: Any, data: list[Any]) -> None:
    if hasattr(queue, "add_many"):
        stage.run(queue.add_many(data))
    else:
        stage.fill(lambda _, each: queue.add(each), data)


def _add_many(stage: Stage) -> Call:
    data = [{"number": number} for number in range(stage.size)]
    return Call(lambda: _add_all(stage, stage.async_store.queue(stage.servers.new_name()), data))


def _work_off(stage: Stage, **limits: Any) -> Call:
    queue = stage.async_store.queue(stage.servers.new_name(), **limits)

    async def echo(job: Any) -> Any:
        return job.data

    return Call(
        lambda: stage.run(queue.work(echo, tasks=32, until_empty=True)),
        before=lambda: _add_all(stage, queue, [*range(stage.size)]),
    )


def _procrastinate_task(stage: Stage) -> Any:
    from procrastinate import App, SyncPsycopgConnector

    options = f"-c search_path={stage.name}"
    stage.postgres().execute(f"CREATE SCHEMA {stage.name}")
    connector = SyncPsycopgConnector(conninfo=stage.servers.postgres.admin_url, kwargs={"options": options})
    app = stage.enter_context(closing(App(connector=connector).open()))
    app.schema_manager.apply_schema()
    return app.configure_task("job")


def _defer(stage: Stage) -> Call:
    task = stage.once(_procrastinate_task)
    return Call(lambda: task.defer(number=1))


def _batch_defer(stage: Stage) -> Call:
    task = stage.once(_procrastinate_task)
    data = [{"number": number} for number in range(stage.size)]
    return Call(lambda: task.batch_defer(*data))


def _fill_queue(stage: Stage) -> datetime:
    """Add waiting jobs, and return a moment before the last ones."""
    queue = stage.async_store.queue(stage.name)
    stage.fill(
        lambda _, number: queue.add({"number": number}, owner=f"owner {number % 100}", labels={"shop": "eu"}),
        range(stage.size - _LATE),
    )
    time.sleep(0.002)  # a job's time has whole ms
    moment = datetime.now(UTC)
    time.sleep(0.002)
    stage.fill(lambda _, number: queue.add(number, owner="ann", labels={"shop": "us"}), range(_LATE))
    return moment


def _listing(
    name: str, what: str, count: int, filters: Callable[[datetime], dict[str, Any]], *engines: Engine
) -> Feature:
    def prepare(stage: Stage) -> Call:
        wanted = filters(stage.once(_fill_queue))
        queue = stage.store.queue(stage.name)

        def list_jobs() -> None:
            found = len([*queue.jobs(**wanted)])
            assert found == count, f"{what}: {found} jobs, not {count}"

        return Call(list_jobs)

    return Feature(f"queue.{name}", what, prepare, on(floors.newest_rows(count), "sqlite", *engines), WAITING)


_NEWEST = {"newest_first": True, "limit": _PAGE}

FEATURES = (
    Feature(
        "job.lone", "a lone job, to its result", _lone, on(Peer("floor: three puts", _three_puts), *_ENGINES)
    ),
    Feature("jobs.add", "`queue.add`", _add, on(Peer("procrastinate", _defer), "nodes", "postgres")),
    Feature(
        "jobs.add_many",
        "`queue.add_many`",
        _add_many,
        on(Peer("procrastinate", _batch_defer), *_ENGINES),
        ADDED,
        "asyncio",
    ),
    Feature(
        "jobs.limited",
        "jobs under a limit that they don't reach",
        lambda stage: _work_off(stage, limit=1_000),
        on(Peer("floor: no limit", _work_off), "folder"),
        WORKED_OFF,
        "asyncio",
    ),
    _listing("page", f"the first {_PAGE} jobs", _PAGE, lambda _: {"limit": _PAGE}),
    _listing("newest", f"the newest {_PAGE} jobs", _PAGE, lambda _: _NEWEST, "nodes"),
    _listing("since", f"the {_LATE} jobs since a moment", _LATE, lambda moment: {"since": moment}),
    _listing("owner", f"an owner's {_LATE} jobs", _LATE, lambda _: {"owner": "ann"}),
    _listing("label", f"the {_LATE} jobs with a label", _LATE, lambda _: {"labels": {"shop": "us"}}),
    _listing(
        "label_newest",
        f"the newest {_LATE} jobs with a common label",
        _LATE,
        lambda _: _NEWEST | {"labels": {"shop": "eu"}, "limit": _LATE},
    ),
)
