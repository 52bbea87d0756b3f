"""Spans, metrics and debug lines of the models.

OpenTelemetry is imported only once the program has set up its SDK. Until then, and without DEBUG logging,
each call here returns at once. Names follow the semantic conventions for messaging.

Data, results and the messages of errors never get into a span. Ids and the names of steps often hold a user's
text, too, so they are included only if the environment variable that `NAMES` names is "true".
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from functools import cache, partial
from typing import Any, NamedTuple

from raftstate._util.logs import get_logger
from raftstate.errors import ConflictError
from raftstate.models.base.arguments import unwrap_partial
from raftstate.models.base.steps.blocks import block

NAMES = "OTEL_INSTRUMENTATION_RAFTSTATE_CAPTURE_NAMES"
_DISABLED = "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS"
_SCOPE = "raftstate"
_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1_800)
_NOTHING = nullcontext()

log = get_logger("raftstate.models")
_is_logging = partial(logging.getLogger("raftstate.models").isEnabledFor, logging.DEBUG)

Attributes = Mapping[str, str | int]
Block = AbstractContextManager[None]


class _Operation(NamedTuple):
    """An operation that is traced and measured. `attributes` go to its span and its metrics, `names` and
    `tries` to the span.
    """

    name: str
    histogram: str
    attributes: Attributes
    names: Attributes
    tries: int = 0
    counter: str = ""
    messages: int = 1
    """What the counter grows by."""
    kind: str = "INTERNAL"
    job_trace: str = ""
    """The context of the span that has added the job."""


def _api(signal: str, provider: str) -> Any:
    """Return OpenTelemetry's trace or metrics module if the program has set up its SDK, or else None."""
    module = sys.modules.get(signal)
    getter = getattr(module, provider, None)  # another thread may be importing it
    if getter is None or type(getter()).__module__.startswith(signal) or _is_disabled():
        return None
    return module


_tracing = partial(_api, "opentelemetry.trace", "get_tracer_provider")
_metering = partial(_api, "opentelemetry.metrics", "get_meter_provider")


def _is_disabled() -> bool:
    return _SCOPE in os.environ.get(_DISABLED, "").replace(" ", "").split(",")


def _is_on() -> bool:
    return bool(_tracing() or _metering() or _is_logging())


# ---- what the models call


def trace_add(queue: str, id: str, count: int = 1) -> Block:
    """Return the block in which jobs are added. `current_context` is their creation context there.

    `id`: that of the first.
    """
    if not _is_on():
        return _NOTHING
    attributes = _messaging("send", "send", queue)
    names = {"messaging.message.id": id} if count == 1 else {"messaging.batch.message_count": count}
    operation = _Operation(f"send {queue}", "messaging.client.operation.duration", attributes, names)
    counter = "messaging.client.sent.messages"
    return _observe(operation._replace(counter=counter, messages=count, kind="PRODUCER"))


def trace_signal(queue: str, id: str, topic: str, job_trace: str) -> Block:
    """Return the block in which a message is sent to a job. Outside of any span, it joins the job's trace."""
    if not _is_on():
        return _NOTHING
    names = {"messaging.message.id": id, "raftstate.topic": topic}
    operation = _Operation(
        f"signal {queue}", "messaging.client.operation.duration", _messaging("signal", "send", queue), names
    )
    return _observe(operation._replace(kind="CLIENT", job_trace=job_trace))


def trace_job(queue: str, id: str, tries: int, job_trace: str) -> Block:
    """Return the block around a job's function."""
    if not _is_on():
        return _NOTHING
    attributes = _messaging("process", "process", queue)
    names = {"messaging.message.id": id}
    operation = _Operation(f"process {queue}", "messaging.process.duration", attributes, names, tries)
    return _observe(
        operation._replace(counter="messaging.client.consumed.messages", kind="CONSUMER", job_trace=job_trace)
    )


def trace_step(name: str, function: object) -> Block:
    """Return the block around the attempts of a step. Its span is named after its function."""
    if not _is_on():
        return _NOTHING
    function = unwrap_partial(function)
    code = getattr(function, "__qualname__", type(function).__qualname__)
    attributes = {"code.function.name": code}
    names = {"raftstate.step": name}
    return _observe(_Operation(f"step {code}", "raftstate.step.duration", attributes, names))


def trace_checkpoint(operation: str, model: str, name: str) -> Block:
    """Return the block around a "save" or "restore" of a "workflow" or a "thread"."""
    if not _is_on():
        return _NOTHING
    attributes = {"raftstate.operation": operation, "raftstate.model": model}
    names = {f"raftstate.{model}": name}
    return _observe(_Operation(f"{operation} checkpoint", "raftstate.checkpoint.duration", attributes, names))


def report_wait(kind: str, name: str, since_ms: int, ended_ms: int, is_late: bool, job_trace: str) -> None:
    """Report a wait that has ended. No process has seen all of it, so its span is made afterwards."""
    log.debug("wait ended", kind=kind, name=name, seconds=(ended_ms - since_ms) / 1_000, timed_out=is_late)
    if trace := _tracing():
        attributes = {
            "raftstate.outcome": "timeout" if is_late else "done",
            **_if_names_allowed({"raftstate.wait": name}),
        }
        span = _tracer(trace.get_tracer_provider()).start_span(
            f"wait {kind}", _context_of(job_trace), attributes=attributes, start_time=since_ms * 1_000_000
        )
        span.end(max(since_ms, ended_ms) * 1_000_000)


def report_failed_attempt(name: str, number: int, error: BaseException) -> None:
    """Report a failed attempt of the step whose block this is."""
    log.debug("attempt failed", step=name, number=number, error=_type_of(error))
    if trace := _tracing():
        fields = {"raftstate.attempt": number, "error.type": _type_of(error)}
        trace.get_current_span().add_event("attempt failed", fields)


def report_run_end(workflow: str, outcome: str) -> None:
    """Report the end of a workflow's run."""
    log.debug("run ended", workflow=workflow, outcome=outcome)
    if metrics := _metering():
        counter = _instrument(metrics.get_meter_provider(), "raftstate.workflow.runs", "{run}")
        counter.add(1, {"raftstate.outcome": outcome})


def current_context() -> str:
    """Return the current span's context as a job stores it: W3C's traceparent and tracestate; empty: none."""
    if not _tracing():
        return ""
    headers: dict[str, str] = {}
    _propagator().inject(headers)
    return f"{headers.get('traceparent', '')} {headers.get('tracestate', '')}".strip()


# ---- how it is reported


def _messaging(operation: str, kind: str, queue: str) -> Attributes:
    return {
        "messaging.system": _SCOPE,
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
        "messaging.destination.name": queue,
    }


@block
def _observe(operation: _Operation) -> Generator[None]:
    begun_s = time.perf_counter()
    ending = {"raftstate.outcome": "done"}
    # `closing` ends the span without the error, which OpenTelemetry's `@contextmanager` could replace.
    with closing(ExitStack()) as stack:
        span = stack.enter_context(_span(operation))
        try:
            yield
        except BaseException as error:
            ending = _outcome_of(error)
            raise
        finally:
            seconds = time.perf_counter() - begun_s
            if span is not None:
                span.set_attributes(ending)
                if "error.type" in ending:
                    span.set_status(sys.modules["opentelemetry.trace"].StatusCode.ERROR)
            _measure(operation, seconds, ending)
            fields = {key.rpartition(".")[2]: value for key, value in operation.names.items()}
            outcome = ending.get("error.type", ending["raftstate.outcome"])
            log.debug(operation.name, **fields, outcome=outcome, ms=round(seconds * 1_000, 1))


def _outcome_of(error: BaseException) -> dict[str, str]:
    if not isinstance(error, Exception):  # a wait, a cancel, or the end of the process
        return {"raftstate.outcome": getattr(error, "outcome", "stopped")}
    outcome = "conflict" if isinstance(error, ConflictError) else "failed"
    return {"raftstate.outcome": outcome, "error.type": _type_of(error)}


def _span(operation: _Operation) -> AbstractContextManager[Any]:
    if not (trace := _tracing()):
        return _NOTHING
    of_job = _context_of(operation.job_trace)
    links = [] if of_job is None else [trace.Link(trace.get_current_span(of_job).get_span_context())]
    parent = of_job
    if operation.kind == "CONSUMER":
        # A job without a context begins a trace. It is no part of the span in which its worker was started.
        parent = of_job or trace.set_span_in_context(trace.INVALID_SPAN)
    elif trace.get_current_span().get_span_context().is_valid:
        parent = None
    spanning: AbstractContextManager[Any] = _tracer(trace.get_tracer_provider()).start_as_current_span(
        operation.name,
        parent,
        trace.SpanKind[operation.kind],
        {
            **operation.attributes,
            **({"raftstate.try": operation.tries} if operation.tries else {}),
            **_if_names_allowed(operation.names),
        },
        links,
        record_exception=False,  # both would store the error's message
        set_status_on_exception=False,
    )
    return spanning


def _measure(operation: _Operation, seconds: float, ending: Attributes) -> None:
    if metrics := _metering():
        provider = metrics.get_meter_provider()
        attributes = {**operation.attributes, **ending}
        _instrument(provider, operation.histogram, "s").record(seconds, attributes)
        if operation.counter:
            _instrument(provider, operation.counter, "{message}").add(operation.messages, attributes)


@cache
def _tracer(provider: Any) -> Any:
    """Return the cached tracer. Each `get_tracer` sets a warnings filter, so Python would repeat warnings."""
    return provider.get_tracer(_SCOPE)


@cache
def _instrument(provider: Any, name: str, unit: str) -> Any:
    meter = provider.get_meter(_SCOPE)
    if unit == "s":
        return meter.create_histogram(name, unit, explicit_bucket_boundaries_advisory=_BUCKETS_S)
    return meter.create_counter(name, unit)


@cache
def _propagator() -> Any:
    """Return the W3C trace context propagator.

    The program's own propagators would also store baggage, which may hold a user's text.
    """
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()


def _context_of(job_trace: str) -> Any:
    if not job_trace:
        return None
    parent, _, state = job_trace.partition(" ")
    return _propagator().extract({"traceparent": parent, "tracestate": state})


def _if_names_allowed(names: Attributes) -> Attributes:
    return names if os.environ.get(NAMES, "").lower() == "true" else {}


def _type_of(error: BaseException) -> str:
    kind = type(error)
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
