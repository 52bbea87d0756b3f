"""Tests the spans, metrics and debug lines of the models."""

from __future__ import annotations

import logging
import subprocess
import sys
import warnings
from dataclasses import dataclass
from typing import Any

import pytest
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import telemetry


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """An SDK for one test. The global one can be set only once."""
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


def charge(errors: list[Exception]) -> str:
    if errors:
        raise errors.pop()
    return "secret receipt"


def run_order(store: raftstate.Client) -> None:
    errors: list[Exception] = [ConnectionError("secret card")]

    def order(job: Any) -> Any:
        job.with_options(retries=1, wait=0).step("secret step", charge, errors)
        job.join("secret join", [job.start("secret child", "packing", "secret book")])
        return job.receive("secret topic")

    orders = store.queue("orders")
    with trace.get_tracer("test").start_as_current_span("request"):
        job = orders.add("secret data", id="secret id", owner="secret ann")
    orders.work(order, until_empty=True)
    store.queue("packing").work(lambda job: job.data, until_empty=True)
    orders.work(order, until_empty=True)
    job.send("secret topic", "secret answer")
    orders.work(order, until_empty=True)
    assert job.result() == "secret answer"


@pytest.mark.gate
def test_a_job_is_one_trace_without_any_text_of_a_user(store: raftstate.Client, spans: Any) -> None:
    run_order(store)
    found = spans.get_finished_spans()
    names = {span.context.span_id: span.name for span in found}
    assert [
        (span.name, span.parent and names[span.parent.span_id], span.attributes.get("raftstate.outcome"))
        for span in found
    ] == [
        ("send orders", "request", "done"),
        ("request", None, None),
        ("step charge", "process orders", "done"),
        ("send packing", "process orders", "done"),
        ("process orders", "send orders", "suspended"),
        ("process packing", "send packing", "done"),
        ("wait children", "send orders", "done"),
        ("process orders", "send orders", "suspended"),
        ("signal orders", "send orders", "done"),
        ("wait message", "send orders", "done"),
        ("process orders", "send orders", "done"),
    ]
    assert len({span.context.trace_id for span in found}) == 1
    assert [dict(event.attributes) for event in found[2].events] == [
        {"raftstate.attempt": 1, "error.type": "ConnectionError"}
    ]
    assert (found[0].kind.name, found[4].kind.name) == ("PRODUCER", "CONSUMER")
    assert [link.context.span_id for link in found[4].links] == [found[0].context.span_id]
    assert [span.name for span in found if "secret" in span.to_json()] == []


async def test_a_failed_try_names_only_the_class_of_its_error(
    url: str, spans: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(job: Any) -> None:
        raise ValueError("secret")

    monkeypatch.setenv(telemetry.NAMES, "true")
    async with raftstate.connect_async(url, timeout=60) as store:
        queue = store.queue("q", retries=1, wait=0)
        await queue.add(id="job-1")
        await queue.work(fail, until_empty=True)
    tries = spans.get_finished_spans()[1:]
    keys = "raftstate.try", "error.type", "messaging.message.id"
    assert [(span.status.status_code.name, *map(span.attributes.get, keys)) for span in tries] == [
        ("ERROR", number, "ValueError", "job-1") for number in (1, 2)
    ]
    assert not any("secret" in span.to_json() for span in tries)


def test_saves_restores_and_failures_are_counted(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    monkeypatch.setattr(metrics, "get_meter_provider", lambda: provider)
    store.workflow("w").checkpoint(1)
    store.workflow("w").restore()
    with pytest.raises(InvalidArgumentError), store.workflow("w").claim() as run:
        run.restore(type=str)
    [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
    assert {
        (metric.name, point.attributes.get("raftstate.operation"), point.attributes["raftstate.outcome"])
        for metric in scope.metrics
        for point in metric.data.data_points
    } == {
        ("raftstate.checkpoint.duration", "save", "done"),
        ("raftstate.checkpoint.duration", "restore", "done"),
        ("raftstate.checkpoint.duration", "restore", "failed"),
        ("raftstate.workflow.runs", None, "failed"),
    }


def test_spans_do_not_make_a_program_repeat_its_warnings(store: raftstate.Client, spans: Any) -> None:
    queue = store.queue("q")
    queue.add(0)
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        for number in range(3):
            warnings.warn("once is enough", stacklevel=1)
            queue.add(number)
    assert (len(shown), len(spans.get_finished_spans())) == (1, 4)


def test_it_can_be_turned_off(store: raftstate.Client, spans: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis, raftstate")
    assert (store.queue("q").add()._async._record.trace, spans.get_finished_spans()) == ("", ())


async def test_debug_lines_have_names_but_no_data(url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "raftstate.models")
    async with raftstate.connect_async(url, timeout=60) as store, store.workflow("w").claim() as run:
        await run.step("pay", charge, [])
        await run.checkpoint("secret")
    told = [
        each.getMessage().partition(" ms=")[0] for each in caplog.records if each.name == "raftstate.models"
    ]
    assert told[1:] == [
        "step charge step=pay outcome=done",
        "save checkpoint workflow=w outcome=done",
        "run ended workflow=w outcome=done",
    ]


@pytest.mark.gate
def test_without_an_sdk_nothing_of_it_is_imported(url: str) -> None:
    program = """
import sys, raftstate
with raftstate.connect(sys.argv[1]) as store:
    store.queue("q").add()
    store.queue("q").work(lambda job: job.step("s", int), until_empty=True)
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""
    subprocess.run([sys.executable, "-c", program, url], check=True)


@dataclass(frozen=True, slots=True)
class FrozenError(Exception):
    code: int


def test_a_frozen_error_passes_through_spans(store: raftstate.Client, spans: InMemorySpanExporter) -> None:
    queue = store.queue("orders", retries=0)
    added = queue.add()
    queue.work(lambda job: job.step("pay", charge, [FrozenError(402)]), until_empty=True)
    added.refresh()
    assert added.error == "FrozenError: 402"
    types = [span.attributes.get("error.type", "") for span in spans.get_finished_spans()]
    assert [each.rpartition(".")[2] for each in types if each] == ["FrozenError"] * 2
