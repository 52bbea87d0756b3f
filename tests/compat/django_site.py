"""A site with a session, two caches and tasks. `frameworks.django` runs it in a process of its own, because
Django takes its settings only once. Stored tasks name this module, so keep its name.
"""

from __future__ import annotations

import json
import os
from importlib import import_module

import django
from django.conf import settings
from django.core.cache import caches
from django.core.management import call_command

LONG_S = 90 * 365 * 86_400
CACHE = "raftstate.integrations.django_cache.RaftCache"

settings.configure(
    SECRET_KEY="a fixture, and no secret",
    RAFTSTATE={"URL": os.environ["SITE_STORE"], "TIMEOUT": 30},
    INSTALLED_APPS=["raftstate.integrations.django_queue"],
    SESSION_ENGINE="raftstate.integrations.django_sessions",
    SESSION_COOKIE_AGE=LONG_S,
    CACHES={
        "default": {"BACKEND": CACHE, "TIMEOUT": None},
        "pickled": {"BACKEND": CACHE, "TIMEOUT": LONG_S, "OPTIONS": {"SERIALIZER": "pickle"}},
    },
    TASKS={
        "default": {
            "BACKEND": "raftstate.integrations.django_queue.RaftBackend",
            "OPTIONS": {"RETRIES": 0, "WAIT": 1, "TIMEOUT": 60, "KEEP": LONG_S, "KEEP_DEAD": LONG_S},
        }
    },
)
django.setup()
tasks = import_module("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")


@tasks.task()
def double(number: int) -> int:
    return 2 * number


def main() -> None:
    """Do a turn, and print what the site finds."""
    from raftstate.integrations.django_client import client

    cookie = client().get("django/cookie")
    session = import_module(settings.SESSION_ENGINE).SessionStore(cookie and cookie.value.decode())
    session["_auth_user_id"] = "7"
    session["cart"] = [*session.get("cart", []), "book"]
    session.save()
    client().put("django/cookie", session.session_key.encode())

    plain, pickled = caches["default"], caches["pickled"]
    plain.add("visits", 0)
    seen = pickled.get("seen")
    pickled.set("seen", {1, 2})

    # One task is done at the end of each turn, and one waits for the next turn.
    ids = [*plain.get("tasks", []), double.enqueue(1).id]
    call_command("raftstate_worker", "--backend=default", "--queue=default", "--threads=1", "--until-empty")
    ids.append(double.enqueue(number=2).id)
    plain.set("tasks", ids)
    results = [double.get_result(id) for id in ids]
    found = {
        "cart": session["cart"],
        "sessions": len([*client().sessions(owner="7")]),
        "visits": plain.incr("visits"),
        "seen": repr(seen),
        "tasks": [each.return_value if each.status == "SUCCESSFUL" else each.status for each in results],
    }
    print(json.dumps(found))
