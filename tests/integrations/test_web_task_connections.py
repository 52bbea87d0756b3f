"""Django's Tasks get their database connections as requests do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

if pytest.importorskip("django").VERSION < (6, 0):
    pytest.importorskip("django_tasks")

SITE = """
INSTALLED_APPS = ["raftstate.integrations.django_queue"]
RAFTSTATE = {"URL": "embedded:state", "TIMEOUT": 60}
TASKS = {"default": {"BACKEND": "raftstate.integrations.django_queue.RaftBackend"}}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
DEBUG = True
"""
SHOP = """
from asgiref.sync import sync_to_async
from django.db import connection
from raftstate.integrations.django_queue import base

def query():
    print(connection.connection, len(connection.queries))
    connection.cursor().execute("select 1")

@base.task
def plain():
    query()

@base.task
async def coroutine():
    await sync_to_async(query)()
"""
MANAGE = """
import django, django.core.management
django.setup()
import shop
shop.plain.enqueue(), shop.coroutine.enqueue(), shop.plain.enqueue()
django.core.management.call_command("raftstate_worker", "--until-empty", "--ttl=600")
"""


@pytest.mark.gate
@pytest.mark.processes
def test_a_task_finds_no_connection_and_no_queries_of_the_last_one(tmp_path: Path) -> None:
    (tmp_path / "my_site.py").write_text(SITE)
    (tmp_path / "shop.py").write_text(SHOP)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "my_site"}
    told = subprocess.check_output([sys.executable, "-c", MANAGE], cwd=tmp_path, env=environment, text=True)
    assert told.splitlines() == ["None 0"] * 3
