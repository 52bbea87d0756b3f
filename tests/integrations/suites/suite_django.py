"""Runs Django's own tests of session engines and caches on raftstate, in the folder of Django's source."""

from __future__ import annotations

import os
import sys
import time
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

import django
from django.conf import settings
from django.core.management import call_command
from django.test import SimpleTestCase, override_settings

from raftstate.integrations.django_sessions import SessionStore
from raftstate.models.base import records

sys.path.insert(0, str(Path("tests").resolve()))
settings.configure(
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["testserver"],
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    USE_TZ=False,
    RAFTSTATE={"URL": os.environ["RAFTSTATE_TEST_URL"], "TIMEOUT": 120},
)
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)

import cache.tests as of_caches  # noqa: E402 - they need the settings
import sessions_tests.tests as of_sessions  # noqa: E402

NEED_PICKLE = (
    "test_add_fail_on_pickleerror",
    "test_cache_read_for_model_instance",
    "test_cache_read_for_model_instance_with_deferred",
    "test_cache_write_for_model_instance_with_deferred",
    "test_cache_write_unpicklable_object",
    "test_data_types",
    "test_set_fail_on_pickleerror",
)


class TestSessions(of_sessions.SessionTestsMixin, SimpleTestCase):
    backend = SessionStore


def caches(**options: Any) -> Any:
    """Return settings without the caches that cull, as Django's tests have them for Redis and memcached."""
    backend = "raftstate.integrations.django_cache.RaftCache"
    return override_settings(
        CACHES=of_caches.caches_setting_for_tests(exclude={"cull", "zero_cull"}, BACKEND=backend, **options)
    )


class CacheCase(of_caches.BaseCacheTests):
    def setUp(self) -> None:
        """Let time pass only while a test sleeps. An election takes longer than some of their timeouts."""
        slept = [time.time()]
        self.enterContext(mock.patch.object(of_caches, "time", mock.Mock(sleep=slept.append)))
        self.enterContext(mock.patch.object(records, "now_ms", side_effect=lambda: round(sum(slept) * 1_000)))


@caches()
class TestCache(CacheCase, SimpleTestCase):
    pass


@caches(OPTIONS={"SERIALIZER": "pickle"})
class TestCacheWithPickle(CacheCase, SimpleTestCase):
    databases = frozenset({"default"})


for name in dir(of_caches.BaseCacheTests):
    if name in NEED_PICKLE:
        setattr(TestCache, name, unittest.skip("it needs pickle")(getattr(TestCache, name)))
    elif name.startswith("test_"):
        setattr(TestCacheWithPickle, name, None)
