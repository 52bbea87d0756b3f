"""manage.py raftstate_worker."""

from __future__ import annotations

from argparse import ArgumentParser
from contextlib import suppress
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from typing_extensions import override

from raftstate.errors import RaftstateError
from raftstate.integrations.django_queue import RaftBackend, task_backends
from raftstate.models.queue.queue import GRACE_S, TTL_S


class Command(BaseCommand):
    """Runs a worker."""

    help = "Run the tasks of a queue, until Ctrl-C or SIGTERM."

    @override
    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="its name in the setting TASKS")
        parser.add_argument("--queue", default="default", help="the queue's name")
        parser.add_argument("--threads", type=int, default=1, help="how many tasks run at once")
        parser.add_argument("--processes", type=int, help="run tasks in so many child processes instead")
        parser.add_argument("--renew-after", type=int, help="replace a child process after so many tasks")
        parser.add_argument("--ttl", type=float, default=TTL_S, help="seconds until others notice its death")
        parser.add_argument("--grace", type=float, default=GRACE_S, help="seconds for tasks after SIGTERM")
        parser.add_argument("--until-empty", action="store_true", help="end when no task waits or runs")
        parser.add_argument("--wait-for-store", action="store_true", help="wait if it is away at the start")

    @override
    def handle(self, *_: object, **options: Any) -> None:
        alias = options["backend"]
        name = options["queue"]
        backend = task_backends[alias] if alias in task_backends.settings else None
        if not isinstance(backend, RaftBackend):
            raise CommandError(f"TASKS[{alias!r}] must have the BACKEND {RaftBackend.__module__}.RaftBackend")
        if backend.queues and name not in backend.queues:
            raise CommandError(f"TASKS[{alias!r}] has the QUEUES {sorted(backend.queues)}, not {name!r}")
        self.stderr.write(f"working on queue {name!r}; interrupt to stop", style_func=str)
        names = "threads", "processes", "renew_after", "ttl", "grace", "until_empty", "wait_for_store"
        how = {each: options[each] for each in names}
        try:
            with suppress(KeyboardInterrupt):
                backend.queue(name).work(backend.run, **how)
        except RaftstateError as error:
            raise CommandError(error.message) from error
