"""A back end for Django's Tasks, and an app with its worker (`manage.py raftstate_worker`).

Django has Tasks since 6.0. With 5.2, this uses their backport, the package django-tasks.

Django's queue NAME is the queue "django:NAME" of the store. A result's id begins with NAME, because Django
looks results up by their id alone.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from secrets import token_hex
from typing import Any

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, connections, reset_queries
from django.utils import timezone
from django.utils.module_loading import import_string
from typing_extensions import override

import raftstate
from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations.django_client import client, open_transaction
from raftstate.models import Worker
from raftstate.models.codec.subclasses import without_subclasses

if django.VERSION >= (6, 0):
    from django.tasks import base, exceptions, signals
    from django.tasks import task_backends as task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.utils.json import normalize_json
else:
    from django_tasks import base, exceptions, signals
    from django_tasks import task_backends as task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.utils import normalize_json

_OPTIONS = ("RETRIES", "WAIT", "TIMEOUT", "KEEP", "KEEP_DEAD", "LIMIT", "RATE")
_STATUS = {"waiting": "READY", "running": "RUNNING", "done": "SUCCESSFUL"}
"""Django's status for each status of a job. All others count as FAILED."""
_RESULT = PrivateNames(
    "django" if django.VERSION >= (6, 0) else "django-tasks", base.__name__, "TaskResult._return_value"
)


class RaftBackend(BaseTaskBackend):
    """Keeps tasks in queues of the store. Its OPTIONS are some arguments of `Client.queue`, in capitals.

    Database connections follow `CONN_MAX_AGE` around each task, as around a request, and close when their
    thread ends. `task_finished` is sent after the end is recorded, with the status that `get_result` returns.
    That includes timeouts and crashes. `get_result` raises `TaskResultDoesNotExist` for a task that your code
    no longer has.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        require(_RESULT)
        super().__init__(alias, params)
        if not self.options.keys() <= set(_OPTIONS):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]: the OPTIONS are {', '.join(_OPTIONS)}; got {list(self.options)}"
            )

    def queue(self, name: str) -> raftstate.Queue:
        """Return the store's queue for one of Django's."""
        return _TaskQueue(self._queue_of(client(), name), self)

    def _queue_of(self, store: raftstate.Client | raftstate.Together, name: str) -> raftstate.Queue:
        # Django's own back ends repeat no task, so a task may not expect that.
        rules: dict[str, Any] = {"retries": 0}
        rules |= {option.lower(): value for option, value in self.options.items()}
        return store.queue(f"django:{name}", **rules)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Add a job for a task, and return the task's result, which is not ready yet."""
        self.validate_task(task)
        data = {"task": task.module_path, "args": _plain(args), "kwargs": _plain(kwargs)}

        def add(store: raftstate.Client | raftstate.Together) -> raftstate.Job:
            return self._queue_of(store, task.queue_name).add(
                data | {"run_after": task.run_after},
                id=f"{task.queue_name}:{token_hex(12)}",
                delay=0 if task.run_after is None else max(0, task.run_after.timestamp() - time.time()),
                priority=int(task.priority),
            )

        store = client()
        connection = open_transaction()
        job = add(store) if connection is None else store.together(add, connection=connection)
        result = self._result(job, task)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the current state of a task by its id."""
        try:
            job = self.queue(str(result_id).rpartition(":")[0]).job(str(result_id))
        except raftstate.InvalidArgumentError as error:
            if error.field not in ("id", "name"):
                raise
            job = None  # ids often come from a URL
        if job is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return self._result(job, self._existing_task(job))

    def run(self, job: raftstate.Job) -> object:
        """Run the task of a job, and return its result. This is the function for a worker."""
        reset_queries()  # as at a request's start: with DEBUG, Django keeps them
        close_old_connections()
        try:
            return self._run(self._result(job, self._task(job)))
        finally:
            close_old_connections()

    def _run(self, result: Any) -> object:
        signals.task_started.send(type(self), task_result=result)
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        return _plain(result.task.call(*context, *result.args, **result.kwargs))

    def _signal_finished(self, job: raftstate.Job) -> None:
        """Send `task_finished` with the recorded outcome. Django logs the errors of receivers."""
        try:
            result = self._result(job, self._existing_task(job))
        except (exceptions.TaskResultDoesNotExist, exceptions.TaskResultMismatch):
            return  # Django has no result without a task, and the worker has logged the failure
        close_old_connections()
        try:
            signals.task_finished.send_robust(type(self), task_result=result)
        finally:
            close_old_connections()

    def _existing_task(self, job: raftstate.Job) -> Any:
        """Return a job's task. A result outlives the release of the site that has removed its task."""
        try:
            return self._task(job)
        except ImportError:
            raise exceptions.TaskResultDoesNotExist(
                f"{job.id}: its task {job.data['task']} can't be imported any more"
            ) from None

    def _task(self, job: raftstate.Job) -> Any:
        task = import_string(job.data["task"])
        if not isinstance(task, base.Task):  # otherwise the right to add jobs could call any function
            raise exceptions.TaskResultMismatch(f"{job.data['task']} is not a task")
        name = job.id.rpartition(":")[0]
        run_after = job.data["run_after"]
        return task.using(priority=job.priority, queue_name=name, run_after=run_after, backend=self.alias)

    def _result(self, job: raftstate.Job, task: Any) -> Any:
        errors = []
        if job.error is not None or job.status == "cancelled":
            path = job.error_type or "raftstate.JobFailedError"
            traceback = job.traceback or job.error or "it was cancelled"
            errors.append(base.TaskError(exception_class_path=path, traceback=traceback))
        result = base.TaskResult(
            task=task,
            id=job.id,
            status=base.TaskResultStatus(_STATUS.get(job.status, "FAILED")),
            enqueued_at=_time(job.created_at),
            started_at=_time(job.started_at),
            last_attempted_at=_time(job.started_at),
            finished_at=_time(job.ended_at),
            args=job.data["args"],
            kwargs=job.data["kwargs"],
            backend=self.alias,
            errors=errors,
            worker_ids=[f"try {number + 1}" for number in range(job.tries)],  # Django counts them
        )
        value = job.result(timeout=0) if job.status == "done" else None
        object.__setattr__(result, "_return_value", value)  # a back end has no other way
        return result


class _TaskQueue(raftstate.Queue):
    """A queue whose workers have the hooks that Django needs."""

    def __init__(self, queue: raftstate.Queue, backend: RaftBackend) -> None:
        super().__init__(queue._async, queue._run)
        self._backend = backend

    @override
    def worker(self, function: Callable[[raftstate.Job], object], **how: Any) -> Worker:
        backend = self._backend
        hooks: dict[str, Any] = {"on_stop": _close_connections, "on_end": backend._signal_finished}
        if how.get("processes"):  # a child sets Django up, and finds the back end by its alias
            hooks |= {
                "on_start": django.setup,
                "on_end": partial(_in_child, backend.alias, "_signal_finished"),
            }
            function = partial(_in_child, backend.alias, "run") if function == backend.run else function
        return super().worker(function, **how | {name: how.get(name) or each for name, each in hooks.items()})


def _in_child(alias: str, method: str, job: raftstate.Job) -> object:
    return getattr(task_backends[alias], method)(job)


def _close_connections() -> None:
    connections.close_all()


def _plain(value: object) -> Any:
    """Return a value as Django's own back ends store it. `normalize_json` leaves subclasses."""
    return without_subclasses(normalize_json(without_subclasses(value)))


def _time(time: datetime | None) -> datetime | None:
    return time if time is None or settings.USE_TZ else timezone.make_naive(time)
