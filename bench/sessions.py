"""Measures a lone web request that reads a session, changes a number and saves it.

    get-and-put       the floor: `get` and `put` of one key, on three nodes
    session           `with store.session(id)`, on three nodes
    django            Django's `SessionStore` with raftstate's engine, on three nodes
    django-embedded   the same on an embedded store
    cached_db         Django's engine of that name on one PostgreSQL, with its cache in the process's memory

Every write is on disk when its call returns. A cache in memory is the best case for `cached_db`, and is wrong
as soon as there is a second process. All systems run at once, and take turns every few requests.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import savers
from bench.load import percentile
from bench.options import positive
from chaos.errors import UnavailableError
from raftstate import Client, connect
from raftstate.supervisor import LocalCluster

HELP = "measure a request to a web session, beside Django's cached_db on PostgreSQL"
TURN = 20
VALUES = {"n": 0, "user": "ann", "cart": ["x" * 50] * 5}

Request = Callable[[], object]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=10.0, help="duration of all turns together")


def require_peers() -> None:
    """Raise `UnavailableError` that says what to install, if anything is missing."""
    if fault := savers.missing_module("django") or savers.missing(savers.POSTGRES):
        raise UnavailableError(fault)


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    require_peers()
    with ExitStack() as running:
        ours, theirs = (
            Path(running.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-"))) for _ in "12"
        )
        cluster = running.enter_context(LocalCluster(ours / "cluster", nodes=3, port=0))
        cluster.wait_for_leader()
        store = running.enter_context(connect(cluster.url, timeout=60))
        _set_up_django(running.enter_context(savers.postgres(theirs)), running)
        engine = "raftstate.integrations.django_sessions"
        requests = {
            "get-and-put": _get_and_put(store),
            "session": _session(store),
            "django": _django(engine, cluster.url),
            "django-embedded": _django(engine, f"embedded:{ours / 'embedded'}"),
            "cached_db": _django("django.contrib.sessions.backends.cached_db", ""),
        }
        systems = _in_turns(requests, args.seconds)
    pairs = ("session", "get-and-put"), ("django", "cached_db"), ("django-embedded", "cached_db")
    ratio = {f"{one} / {other}": systems[one]["p50_ms"] / systems[other]["p50_ms"] for one, other in pairs}
    return {"systems": systems, "ratio": ratio}


def _in_turns(requests: dict[str, Request], seconds: float) -> dict[str, dict[str, float]]:
    times: dict[str, list[float]] = {name: [] for name in requests}
    end = time.monotonic() + seconds
    while time.monotonic() < end or not all(times.values()):
        for name, request in requests.items():
            request()  # wakes the system
            for _ in range(TURN):
                start = time.perf_counter()
                request()
                times[name].append((time.perf_counter() - start) * 1_000)
    return {
        name: {"p50_ms": percentile(sorted(its), 0.5), "p99_ms": percentile(sorted(its), 0.99)}
        for name, its in times.items()
    }


def _get_and_put(store: Client) -> Request:
    store.put("k", repr(VALUES).encode())
    return lambda: store.put("k", store.get("k").value)


def _session(store: Client) -> Request:
    with store.session() as first:
        first.update(VALUES)

    def request() -> None:
        with store.session(first.id) as session:
            session["n"] += 1

    return request


def _set_up_django(postgres: str, running: ExitStack) -> None:
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connections

    from raftstate.integrations import django_client

    options = dict(part.split("=") for part in postgres.split())
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(
        SECRET_KEY="bench", INSTALLED_APPS=["django.contrib.sessions"], DATABASES={"default": database}
    )
    django.setup()
    running.callback(connections.close_all)
    running.callback(django_client.close)
    call_command("migrate", verbosity=0)


def _django(engine: str, url: str) -> Request:
    from django.conf import settings

    settings.RAFTSTATE = own = {"URL": url, "TIMEOUT": 60}
    kind = import_module(engine).SessionStore
    first = kind()
    first.update(VALUES)
    first.save()

    def request() -> None:
        settings.RAFTSTATE = own
        session = kind(first.session_key)
        session["n"] += 1
        session.save()

    return request


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the times and their ratios."""
    table = Table("a request", "median, ms", "99 %, ms", box=SIMPLE_HEAD)
    for name, its in figures["systems"].items():
        table.add_row(name, f"{its['p50_ms']:.2f}", f"{its['p99_ms']:.2f}")
    console.print(table)
    for name, ratio in figures["ratio"].items():
        console.print(f"{name}: {ratio:.2f}")
