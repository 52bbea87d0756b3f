"""Defines a metric: its name, and how to read it from a node's components.

Metrics are read on the node's event loop, where nothing changes meanwhile, and reading only copies numbers.
`exposition` turns them into text on another thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from raftstate._util.tls import Certificates
from raftstate.pb.v1 import cluster_pb2
from raftstate.server.histogram import Snapshot
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.files.applier import StateApplier
from raftstate.server.node.files.disk_space import DiskWatch
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.peers.links import PeerLinks
from raftstate.server.rpc.access import Gate
from raftstate.server.rpc.meter import Meter
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.state import StateStore

Value = int | float | Snapshot
Samples = Iterable[tuple[tuple[str, ...], Value]]
"""Pairs of (label values, value)."""


@dataclass(frozen=True, slots=True)
class Sources:
    """The components of a node that metrics read. `meter` and `gate` None: this node serves no gRPC."""

    name: str
    version: str
    """The version of the raftstate package."""
    driver: Driver
    service: LocalService
    applier: StateApplier
    links: PeerLinks
    log: LogStore
    log_writer: LogWriter
    state: StateStore
    disk: DiskWatch
    meter: Meter | None
    gate: Gate | None = None
    certificates: Sequence[Certificates] = ()
    """The certificates of the node's ports."""
    status: cluster_pb2.StatusResponse = field(default_factory=cluster_pb2.StatusResponse)
    """The node's status at the moment of reading. `read_all` sets it."""


Found = Value | Samples | None
"""The value of a metric, or with labels the samples; None: no value at the moment."""


class Kind(StrEnum):
    """The metric types of Prometheus."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Metric(NamedTuple):
    """One metric. Names of counters end in _total."""

    name: str
    kind: Kind
    help: str
    read: Callable[[Sources], Found]
    labels: tuple[str, ...] = ()


class Reading(NamedTuple):
    """A metric and its samples at one moment."""

    metric: Metric
    samples: list[tuple[tuple[str, ...], Value]]


def counter(*labels: str) -> Callable[[Callable[[Sources], Found]], Metric]:
    """Make a metric of a function. It only grows until the node restarts."""
    return partial(_make_metric, Kind.COUNTER, labels)


def gauge(*labels: str) -> Callable[[Callable[[Sources], Found]], Metric]:
    """Make a metric of a function. It goes up and down."""
    return partial(_make_metric, Kind.GAUGE, labels)


def histogram(*labels: str) -> Callable[[Callable[[Sources], Found]], Metric]:
    """Make a metric of a function. It has the distribution of a quantity."""
    return partial(_make_metric, Kind.HISTOGRAM, labels)


def _make_metric(kind: Kind, labels: tuple[str, ...], read: Callable[[Sources], Found]) -> Metric:
    """Return the metric with a function's name. Its help is the function's docstring."""
    return Metric(read.__name__, kind, " ".join((read.__doc__ or "").split()), read, labels)


def all_in(names: Mapping[str, object]) -> tuple[Metric, ...]:
    """Return the metrics that a module defines, in their order. `names`: the module's `vars()`."""
    return tuple(each for each in names.values() if isinstance(each, Metric))


def read_all(metrics: Iterable[Metric], sources: Sources) -> list[Reading]:
    """Read all metrics at one moment, on the node's loop. Raises the stores' errors if they can't be read."""
    readings = []
    sources = replace(sources, status=sources.service.figures())
    for metric in metrics:
        value = metric.read(sources)
        if value is None:
            samples: list[tuple[tuple[str, ...], Value]] = []
        elif isinstance(value, int | float | Snapshot):
            samples = [((), value)]
        else:
            samples = list(value)
        readings.append(Reading(metric, samples))
    return readings
