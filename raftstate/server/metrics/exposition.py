"""Metrics as text, for Prometheus. The only importer of prometheus_client."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from raftstate.errors import InvariantError
from raftstate.server.histogram import Snapshot
from raftstate.server.metrics.metric_types import Kind, Reading

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class Exposition:
    """Writes the text of a scrape: the node's metrics, and those of any Python process.

    This takes some milliseconds, so don't call it on the event loop's thread.
    """

    def __init__(self) -> None:
        self._process = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._process)

    def text(self, readings: Sequence[Reading]) -> bytes:
        """Return the response to a scrape."""
        return generate_latest(_Prepared(readings)) + generate_latest(self._process)


class _Prepared(Collector):
    def __init__(self, readings: Sequence[Reading]) -> None:
        self._readings = readings

    def collect(self) -> Iterable[Family]:
        return map(family, self._readings)


def family(reading: Reading) -> Family:
    """Return a reading as a prometheus_client metric."""
    metric = reading.metric
    if metric.kind is Kind.HISTOGRAM:
        made = HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
        for labels, value in reading.samples:
            if not isinstance(value, Snapshot):
                raise InvariantError(f"{metric.name} is a histogram, but its value was {value!r}")
            made.add_metric(labels, list(_buckets(value)), value.sum)
        return made
    kind = CounterMetricFamily if metric.kind is Kind.COUNTER else GaugeMetricFamily
    plain: CounterMetricFamily | GaugeMetricFamily = kind(metric.name, metric.help, labels=metric.labels)
    for labels, value in reading.samples:
        if isinstance(value, Snapshot):
            raise InvariantError(f"{metric.name} is not a histogram, but its value is one")
        plain.add_metric(labels, value)
    return plain


def _buckets(snapshot: Snapshot) -> Iterator[tuple[str, float]]:
    bounds = [*(f"{bound:g}" for bound in snapshot.bounds), "+Inf"]
    yield from zip(bounds, accumulate(snapshot.counts), strict=True)
