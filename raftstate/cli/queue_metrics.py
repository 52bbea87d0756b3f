"""queue metrics: the figures of all queues, for Prometheus.

Nodes don't have these: they know nothing of models, and an etcd may be the store. Workers can't have them,
because the figures matter most when no worker runs.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Annotated

import typer
from prometheus_client import CollectorRegistry, generate_latest, start_http_server
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftstate.address import split_address
from raftstate.cli.common import interrupted_once, write_out
from raftstate.cli.remote import ClusterOptions
from raftstate.client import Client
from raftstate.errors import ListenError

STATUSES = ("waiting", "delayed", "running", "done", "dead", "cancelled")
JOBS = "raftstate_queue_jobs"
FIGURES = {
    "raftstate_queue_workers": ("workers", "Workers that are alive."),
    "raftstate_queue_oldest_seconds": ("oldest_s", "For how long a job that could run has waited at most."),
    "raftstate_queue_mean_seconds": ("mean_s", "Mean time of the last 100 jobs that are done."),
}


class _Queues(Collector):
    def __init__(self, client: Client) -> None:
        self._client = client

    def collect(self) -> Iterator[GaugeMetricFamily]:
        queues = {name: self._client.queue(name).stats() for name in self._client.queues()}
        jobs = GaugeMetricFamily(JOBS, "Jobs that wait, run or are still kept.", labels=("queue", "status"))
        for name, stats in queues.items():
            for status in STATUSES:
                jobs.add_metric((name, status), getattr(stats, status))
        yield jobs
        for metric, (field, meaning) in FIGURES.items():
            family = GaugeMetricFamily(metric, meaning, labels=("queue",))
            for name, stats in queues.items():
                if (value := getattr(stats, field)) is not None:
                    family.add_metric((name,), value)
            yield family


def metrics(
    options: ClusterOptions,
    listen: Annotated[str | None, typer.Option(metavar="HOST:PORT", show_default="print them once")] = None,
) -> None:
    """Print the figures of all queues for Prometheus, or serve them.

    Args:
        listen: Serve them here over HTTP, to everybody who reaches the port, until interrupted.
    """
    if options.json:
        raise typer.BadParameter("`raftstate queue list --json` has these figures as JSON")
    with options.client() as client:
        registry = CollectorRegistry()
        registry.register(_Queues(client))
        text = generate_latest(registry)  # also before serving, so that a wrong URL shows at once
        if listen is None:
            write_out(text)
            return
        host, port = split_address(listen)
        try:
            start_http_server(port, host, registry)
        except OSError as error:
            raise ListenError(
                f"can't listen on {listen}: {error}; give another address by --listen"
            ) from None
        typer.echo(f"raftstate: serving http://{listen}/metrics; interrupt to stop", err=True)
        with interrupted_once():
            threading.Event().wait()
