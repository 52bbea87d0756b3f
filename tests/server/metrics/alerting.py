"""Runs the alert rules on what real nodes report.

An alert waits for minutes or hours, and a test can't. So two scrapes show how the nodes are doing, and
promtool gets series that go on like that: counters and ages keep their pace, and other figures stay.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from ssl import SSLContext
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from raftstate import Client, connect
from tests.support.waiting import until

_FILE = Path(__file__).resolve().parents[3] / "docs" / "alerts.yml"
RULES = {
    rule["alert"].removeprefix("Raftstate"): rule
    for group in yaml.safe_load(_FILE.read_text("utf-8"))["groups"]
    for rule in group["rules"]
}
_GROWING = re.compile(r"(_total|_bucket|_(age|pending|oldest|follower_lag)_seconds)\{")
_STEPS = 40
MARKS = [
    pytest.mark.slow,
    pytest.mark.in_clear,
    pytest.mark.skipif(
        shutil.which("promtool") is None,
        reason="promtool is not installed (Debian: apt-get install prometheus)",
    ),
]
MB = 1 << 20


def page_of(address: str, tls: SSLContext | None = None) -> str:
    """Return a node's metrics; empty: it is down."""
    connect = partial(HTTPSConnection, context=tls) if tls else HTTPConnection
    try:
        with closing(connect(address, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()
    except ConnectionError:
        return ""


class Scrape(NamedTuple):
    time_s: float
    values: dict[str, float]
    """By series."""


class Alerts:
    """The alerts of one job. `pages`: for each instance, a function that returns its metrics."""

    def __init__(self, pages: Mapping[str, Callable[[], str]]) -> None:
        self._pages = pages

    def scrape(self) -> Scrape:
        values = {}
        for instance, read in self._pages.items():
            page = read()
            target = {"job": "raftstate", "instance": instance}
            values[_series("up", target)] = float(bool(page))
            for family in text_string_to_metric_families(page):
                values |= {_series(each.name, each.labels | target): each.value for each in family.samples}
        return Scrape(time.monotonic(), values)

    def value(self, metric: str) -> float:
        """Return a metric's highest value now."""
        values = self.scrape().values
        return max((values[each] for each in values if each.startswith(f"{metric}{{")), default=0)

    def firing(self, *names: str, during: Callable[[], object] = lambda: None) -> set[str]:
        """Return those of these alerts that fire if all goes on as `during` this call."""
        first = self.scrape()
        during()
        last = self.scrape()
        hours = max(_hours(RULES[name]["for"]) for name in names)
        step_s = 60 if hours < 0.5 else int(hours * 3_600 / (_STEPS - 10))
        series = {}
        for name, value in last.values.items():
            change = max(0, value - first.values.get(name, 0)) if _GROWING.search(name) else 0
            step = change / (last.time_s - first.time_s) * step_s
            series[name] = [value + number * step for number in range(_STEPS)]
        return evaluate(names, series, step_s)

    def expect(self, *names: str, fire: bool, during: Callable[[], object] = lambda: None) -> None:
        """Wait until all of these alerts fire, or none."""
        expected = set(names) if fire else set()
        until(
            lambda: self.firing(*names, during=during) == expected,
            lambda: f"of {names}, these fire: {self.firing(*names, during=during)}",
        )


def evaluate(names: tuple[str, ...], series: Mapping[str, list[float]], step_s: int = 60) -> set[str]:
    """Return those of these alerts that fire at the end of the series, which have a value for each step."""
    rules = [RULES[name] for name in names]
    used = set(re.findall(r"\w+", " ".join(rule["expr"] for rule in rules)))
    given = [
        {"series": name, "values": " ".join(f"{value:f}" for value in values)}
        for name, values in series.items()
        if name.partition("{")[0] in used
    ]
    end_s = (max(map(len, series.values())) - 1) * step_s
    # This expects no alert, so that promtool names those that fire.
    asked = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{end_s}s", "exp_samples": []}
    test = {"interval": f"{step_s}s", "input_series": given, "promql_expr_test": [asked]}
    with TemporaryDirectory() as folder:
        Path(folder, "rules.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
        file = Path(folder, "test.yml")
        settings = {"rule_files": ["rules.yml"], "evaluation_interval": f"{step_s}s"}
        file.write_text(json.dumps({**settings, "tests": [test]}))
        done = subprocess.run(
            ["promtool", "test", "rules", file], capture_output=True, text=True, check=False
        )
    fired = set(re.findall(r'alertname="Raftstate(\w+)"', done.stdout + done.stderr))
    assert fired or done.returncode == 0, done.stdout + done.stderr
    return fired


def _series(name: str, labels: Mapping[str, str]) -> str:
    return name + "{" + ",".join(f"{label}={json.dumps(value)}" for label, value in labels.items()) + "}"


def _hours(duration: str) -> float:
    return int(duration[:-1]) * {"s": 1 / 3_600, "m": 1 / 60, "h": 1, "d": 24}[duration[-1]]


def alerts_of(store: Client) -> Alerts:
    return Alerts({each.name: partial(page_of, each.metrics_address) for each in store.status()})


@contextmanager
def node(folder: Path, **settings: int) -> Iterator[tuple[Client, Alerts]]:
    """Run a node in this process, so that a test can slow down its disk."""
    variables = {f"RAFTSTATE_{name.upper()}": str(value) for name, value in settings.items()}
    with (
        patch.dict(os.environ, variables, RAFTSTATE_LISTEN_METRICS="127.0.0.1:0"),
        connect(f"embedded:{folder}", timeout=60) as store,
    ):
        store.put("first", b"")
        yield store, alerts_of(store)


@contextmanager
def before_each(kind: type, method: str, delay: Callable[[], object]) -> Iterator[None]:
    real = getattr(kind, method)

    def delayed(*arguments: Any, **options: Any) -> Any:
        delay()
        return real(*arguments, **options)

    with patch.object(kind, method, delayed):
        yield
