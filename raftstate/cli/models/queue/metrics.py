"""queue metrics: the figures of all queues, for Prometheus."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click
import msgspec
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftstate.cli._shared.exporter import ListenOption, export
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client
from raftstate.models.interface.jobs import warned_count

STATUSES = ("waiting", "delayed", "running", "done", "dead", "cancelled")
JOBS = "raftstate_queue_jobs"
FIGURES = {
    "raftstate_queue_workers": ("workers", "Workers that are alive."),
    "raftstate_queue_held_jobs": ("held", "Jobs that are on hold until a rollback, or a person's answer."),
    "raftstate_queue_warned_jobs": ("warned", "Kept jobs with work that may not have been undone."),
    "raftstate_queue_oldest_seconds": ("oldest_s", "For how long a job that could run has waited at most."),
    "raftstate_queue_mean_seconds": ("mean_s", "Mean time of the last 100 jobs that are done."),
}


class _Queues(Collector):
    def __init__(self, client: Client) -> None:
        self._client = client

    def _figures_of(self, name: str) -> dict[str, Any]:
        queue = self._client.queue(name)
        warned = self._client._run(warned_count(queue._async))
        return {**msgspec.structs.asdict(queue.stats()), "warned": warned}

    def collect(self) -> Iterator[GaugeMetricFamily]:
        queues = {name: self._figures_of(name) for name in self._client.queues()}
        jobs = GaugeMetricFamily(JOBS, "Jobs that wait, run or are still kept.", labels=("queue", "status"))
        for name, stats in queues.items():
            for status in STATUSES:
                jobs.add_metric((name, status), stats[status])
        yield jobs
        for metric, (field, meaning) in FIGURES.items():
            family = GaugeMetricFamily(metric, meaning, labels=("queue",))
            for name, stats in queues.items():
                if (value := stats[field]) is not None:
                    family.add_metric((name,), value)
            yield family


def metrics(options: ClusterOptions, listen: ListenOption = None) -> None:
    """Print the figures of all queues for Prometheus, or serve them.

    Each gauge has the label `queue`. `raftstate_queue_jobs` counts jobs by `status`, and
    `raftstate_queue_workers` the workers that are alive. `raftstate_queue_oldest_seconds` is the longest wait
    of a job that is ready to run. `raftstate_queue_mean_seconds` is the mean time of the last 100 jobs that
    are done. `raftstate_queue_held_jobs` counts the jobs that are on hold after a deploy.
    `raftstate_queue_warned_jobs` counts the kept jobs with work that may not have been undone, such as a
    payment that a cancel has left.
    """
    if options.json:
        raise click.BadParameter("`raftstate queue list --json` has these figures as JSON")
    with options.reader(waits=listen is not None) as client:
        export(_Queues(client), listen)
