"""Django's Tasks on queues of the store."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.models.queue.stored.rows import JobRows
from tests.models.queue.faults import AWAY, fail_with
from tests.system.docs.pages import blocks

django = pytest.importorskip("django")
if django.VERSION < (6, 0):
    pytest.importorskip("django_tasks")  # other packages bring Django without it

from django.conf import settings  # noqa: E402
from django.core.management import CommandError, call_command  # noqa: E402
from django.test import override_settings  # noqa: E402
from django.utils import timezone  # noqa: E402

if not settings.configured:  # a task needs settings when it is defined
    settings.configure(SECRET_KEY="for tests")
    django.setup()

from raftstate.integrations import django_client  # noqa: E402
from raftstate.integrations.django_queue import base, exceptions, signals, task_backends  # noqa: E402

ran: list[object] = []


@base.task(takes_context=True)
def divide(context: Any, number: int, *, by: int) -> tuple[float, int]:
    ran.append(number)
    return number / by, context.attempt


@base.task
async def greet(name: str) -> str:
    return f"hello {name}"


@pytest.fixture
def sync_store(url: str) -> Iterator[raftstate.Client]:
    """Django's own client, with the settings that the manual shows."""
    shown: dict[str, Any] = {"INSTALLED_APPS": []}
    [block] = (each for each in blocks("python") if each.text.startswith("# task_settings.py"))
    exec(block.text, {}, shown)
    ran.clear()
    with override_settings(**shown, RAFTSTATE={"URL": url, "TIMEOUT": 60}):
        yield django_client.client()
        django_client.close()


def work() -> None:
    call_command("raftstate_worker", "--until-empty", "--ttl=60")


@pytest.mark.usefixtures("store")
def test_tasks_run_by_priority_and_keep_their_results() -> None:
    told = []

    def note(task_result: Any, **_: object) -> None:
        told.append(task_result.status)

    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(note)
    low, high = divide.enqueue(6, by=2), divide.using(priority=9).enqueue(8, by=2)
    hello = greet.using(run_after=timezone.now() - timedelta(days=1)).enqueue("ann")
    assert (low.status, low.attempts, low.finished_at) == ("READY", 0, None)
    work()
    low.refresh()
    assert (ran, low.return_value, low.attempts, low.errors) == ([8, 6], [3.0, 1], 1, [])
    assert low.enqueued_at <= low.started_at <= low.finished_at
    assert divide.get_result(high.id).task.priority == 9
    assert greet.get_result(hello.id).return_value == "hello ann"
    assert told == ["READY"] * 3 + ["RUNNING", "SUCCESSFUL"] * 3


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("retries", [0, 2])
def test_a_task_that_raises_has_failed_after_its_retries(retries: int) -> None:
    options = {"RETRIES": retries, "WAIT": 0} if retries else {}
    with override_settings(TASKS={"default": settings.TASKS["default"] | {"OPTIONS": options}}):
        result = divide.enqueue(1, by=0)
        work()
        result.refresh()
    [error] = result.errors
    assert (result.status, result.attempts, error.exception_class) == (
        "FAILED",
        1 + retries,
        ZeroDivisionError,
    )
    assert "number / by" in error.traceback


def test_a_deferred_task_waits_and_can_be_cancelled(store: raftstate.Client) -> None:
    tomorrow = timezone.now() + timedelta(days=1)
    result = greet.using(run_after=tomorrow).enqueue("bob")
    job = store.queue("django:default").job(result.id)
    assert abs(job.due_at - tomorrow) < timedelta(minutes=1)
    assert job.cancel()
    result = greet.get_result(result.id)
    assert (result.status, result.task.run_after) == ("FAILED", tomorrow)
    assert result.errors[0].exception_class is raftstate.JobFailedError


def test_only_tasks_are_called_and_mistakes_are_named(store: raftstate.Client) -> None:
    data = {"task": "builtins.print", "args": [], "kwargs": {}, "run_after": None}
    job = store.queue("django:default").add(data, id="default:1")
    work()
    job.refresh()
    assert job.error == "TaskResultMismatch: builtins.print is not a task"
    for id in ("", "default:none", "x" * 500 + ":1"):
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            task_backends["default"].get_result(id)
    for option, says in (("--queue=mail", "has the QUEUES"), ("--backend=other", "must have the BACKEND")):
        with pytest.raises(CommandError, match=says):
            call_command("raftstate_worker", option)


@pytest.mark.usefixtures("store")
def test_the_worker_can_wait_for_its_store(monkeypatch: pytest.MonkeyPatch) -> None:
    divide.enqueue(6, by=3)
    fail_with(monkeypatch, JobRows, "read_limits", [AWAY, AWAY])
    with pytest.raises(CommandError, match="the store is away"):
        work()
    call_command("raftstate_worker", "--until-empty", "--ttl=60", "--wait-for-store")
    assert ran == [6]


SITE = """
INSTALLED_APPS = ["raftstate.integrations.django_queue"]
RAFTSTATE = {"URL": "embedded:state", "TIMEOUT": 60}
TASKS = {"default": {"BACKEND": "raftstate.integrations.django_queue.RaftBackend"}}
SECRET_KEY = "for tests"
"""
SHOP = """
import os
from raftstate.integrations.django_queue import base, signals

@base.task
def work(code):
    return os._exit(code) if code else "fine"

def tell(task_result, **_):
    print(task_result.args, task_result.status, flush=True)

signals.task_finished.connect(tell)
"""
MANAGE = """
import django, django.core.management
django.setup()
import shop
shop.work.enqueue(7), shop.work.enqueue(0)
django.core.management.call_command("raftstate_worker", "--processes=1", "--until-empty", "--ttl=60")
"""


@pytest.mark.gate
@pytest.mark.processes
def test_tasks_run_in_processes_and_a_crash_is_signalled(tmp_path: Path) -> None:
    (tmp_path / "my_site.py").write_text(SITE)
    (tmp_path / "shop.py").write_text(SHOP)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "my_site"}
    told = subprocess.check_output([sys.executable, "-c", MANAGE], cwd=tmp_path, env=environment, text=True)
    assert told.splitlines() == ["[7] FAILED", "[0] SUCCESSFUL"]


@pytest.mark.usefixtures("store")
def test_choices_and_lazy_or_rendered_texts_are_plain_arguments() -> None:
    from django.db.models import TextChoices
    from django.utils.functional import lazystr
    from django.utils.safestring import SafeString

    results = [
        greet.enqueue(each) for each in (TextChoices("Name", "ann").ann, lazystr("ann"), SafeString("ann"))
    ]
    work()
    assert [greet.get_result(each.id).return_value for each in results] == ["hello ann"] * 3
