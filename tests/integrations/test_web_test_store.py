"""A site's tests reach none of its real stores, unless they name one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

django = pytest.importorskip("django")
if django.VERSION < (6, 0):
    pytest.importorskip("django_tasks")

pytestmark = [pytest.mark.gate, pytest.mark.processes]

CACHE = "raftstate.integrations.django_cache.RaftCache"
SITE = {
    "SECRET_KEY": "for tests",
    "INSTALLED_APPS": ["raftstate.integrations.django_queue"],
    "CACHES": {"default": {"BACKEND": CACHE}, "other": {"BACKEND": CACHE, "LOCATION": "sqlite:///other.db"}},
    "TASKS": {"default": {"BACKEND": "raftstate.integrations.django_queue.RaftBackend"}},
}
HEAD = """
from django.conf import settings
from django.core.cache import cache, caches
from django.core.management import call_command
from django.test import SimpleTestCase, override_settings
from raftstate.integrations.django_client import client
from raftstate.integrations.django_queue import base
from raftstate.integrations.django_sessions import SessionStore

@base.task
def count():
    cache.incr("n")
"""


def run_tests(folder: Path, setting: dict[str, Any], tests: str, *options: str, **more: Any) -> list[str]:
    """Run `manage.py test`. Return the stores that it has left, also among the temporary files."""
    site = SITE | {"RAFTSTATE": setting | {"TIMEOUT": 60}} | more
    (folder / "shop.py").write_text("".join(f"{name} = {value!r}\n" for name, value in site.items()))
    (folder / "test_shop.py").write_text(HEAD + tests)
    environment = os.environ | {"TMPDIR": str(folder), "RAFTSTATE_URL": "sqlite:///environment.db"}
    command = [sys.executable, "-m", "django", "test", "--settings=shop", *options]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "Ran 0" not in done.stderr
    return sorted(path.name for path in folder.rglob("*.db"))


def test_the_site_s_stores_stay_untouched_and_a_named_one_is_used(tmp_path: Path) -> None:
    tests = """
class Tests(SimpleTestCase):
    def test_all_back_ends(self):
        SessionStore().create()
        self.assertTrue(cache.add("n", 0) and caches["other"].add("n", 7))
        count.enqueue()
        call_command("raftstate_worker", "--processes=1", "--until-empty", "--ttl=60")
        with override_settings(RAFTSTATE=settings.RAFTSTATE | {"TIMEOUT": 50}):
            self.assertEqual(cache.get("n"), 1)

    def test_other_settings(self):
        for setting in ({"URL": "sqlite:///named.db"}, {}):
            with override_settings(RAFTSTATE=setting | {"TIMEOUT": 60}):
                client().put("k", b"")
"""
    assert run_tests(tmp_path, {"URL": "sqlite:///real.db", "TOKEN": "real"}, tests) == ["named.db"]


def test_parallel_tests_have_a_store_for_each_process(tmp_path: Path) -> None:
    tests = """
import pathlib, time

class Meeting:
    def test(self):
        self.assertTrue(cache.add("n", 0))
        pathlib.Path(f"{type(self).__name__}.came").touch()
        deadline = time.monotonic() + 60
        while len([*pathlib.Path().glob("*.came")]) < 2:  # so that no process runs both
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)

class One(Meeting, SimpleTestCase): pass
class Two(Meeting, SimpleTestCase): pass

cache.set("imported", 1)  # the parent has a store before it forks
"""
    assert run_tests(tmp_path, {}, tests, "--parallel=2") == []


PUT = """
class Tests(SimpleTestCase):
    def test(self):
        self.assertTrue(cache.add("n", 0))
"""


def test_the_settings_can_name_a_store_for_tests(tmp_path: Path) -> None:
    setting = {"URL": "sqlite:///real.db", "TOKEN": "real", "TEST": {"URL": "sqlite:///named.db"}}
    assert run_tests(tmp_path, setting, PUT) == ["named.db"]


def test_a_missing_url_for_tests_does_not_mean_the_one_in_the_environment(tmp_path: Path) -> None:
    assert run_tests(tmp_path, {"TEST": {"URL": None, "TOKEN": "for a cluster"}}, PUT) == []


@pytest.mark.parametrize("setting", [{"DATABASE": "default"}, {"TEST": {"DATABASE": "default"}}], ids=str)
def test_tests_without_a_test_database_stay_out_of_the_real_one(tmp_path: Path, setting: Any) -> None:
    pytest.importorskip("psycopg")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": str(tmp_path)}
    tests = PUT + "        count.enqueue()\n"
    assert run_tests(tmp_path, setting, tests, DATABASES={"default": database}) == []
