"""Prints or serves the figures of a model, for Prometheus.

Nodes don't have these: they know nothing of models, and an etcd may be the store. Workers can't have them,
because the figures matter most when no worker runs.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Annotated

from prometheus_client import CollectorRegistry, generate_latest, start_http_server
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftstate._util.address import split_address
from raftstate.cli._shared.common import interrupted_once, printable, tell, write_out
from raftstate.cli._shared.parameters import Option
from raftstate.errors import ListenError

ListenOption = Annotated[
    str | None,
    Option(
        metavar="HOST:PORT",
        help="Serve them here over HTTP, to everybody who reaches the port, until interrupted.",
        show_default="print them once",
    ),
]


class _EscapedLabels(Collector):
    """Writes users' names in labels as tables do. Prometheus' format lets control characters through."""

    def __init__(self, inner: Collector) -> None:
        self._inner = inner

    def collect(self) -> Iterator[Metric]:
        for metric in self._inner.collect():
            for sample in metric.samples:
                sample.labels.update({name: printable(text.encode()) for name, text in sample.labels.items()})
            yield metric


def export(collector: Collector, listen: str | None) -> None:
    """Print the figures once, or serve them at `listen` until interrupted."""
    registry = CollectorRegistry()
    registry.register(_EscapedLabels(collector))
    text = generate_latest(registry)  # also before serving, so that a wrong URL shows at once
    if listen is None:
        write_out(text)
        return
    host, port = split_address(listen)
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise ListenError(f"can't listen on {listen}: {error}; give another address by --listen") from None
    tell(f"serving http://{listen}/metrics; interrupt to stop")
    with interrupted_once():
        while True:
            time.sleep(3_600)  # on Windows, Ctrl-C interrupts no other wait
