"""agent metrics: the figures of all agents, for Prometheus.

All are gauges: a deleted agent leaves the sums, and Prometheus would take a counter that falls for a restart.
"""

from __future__ import annotations

from collections.abc import Iterator

import typer
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftstate.cli._shared.exporter import ListenOption, export
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client

_STATE_GAUGES = {
    "raftstate_agents": ("agents", "Agents in a state."),
    "raftstate_agent_idle_seconds": ("idle_s", "The longest time that one of them has had no event."),
    "raftstate_agent_state_seconds": ("seconds", "Time that agents spent in a state before an event."),
}


class _Agents(Collector):
    def __init__(self, client: Client) -> None:
        self._client = client

    def collect(self) -> Iterator[GaugeMetricFamily]:
        stats = self._client.agent_stats()
        for metric, (field, meaning) in _STATE_GAUGES.items():
            family = GaugeMetricFamily(metric, meaning, labels=("state",))
            for state, figures in stats.states.items():
                family.add_metric((state,), getattr(figures, field))
            yield family
        labels = "source", "event", "target"
        family = GaugeMetricFamily("raftstate_agent_transitions", "Events that were accepted.", labels=labels)
        for transition, count in stats.transitions.items():
            family.add_metric(transition, count)
        yield family
        family = GaugeMetricFamily("raftstate_agent_refusals", "Events that were refused.", labels=("by",))
        family.add_metric(("state",), stats.refused)
        family.add_metric(("type",), stats.invalid)
        yield family


def metrics(options: ClusterOptions, listen: ListenOption = None) -> None:
    """Print the figures of all agents for Prometheus, or serve them.

    Three gauges have the label `state`. `raftstate_agents` counts the agents in it.
    `raftstate_agent_idle_seconds` is the longest time that one of them has had no event.
    `raftstate_agent_state_seconds` is the time that agents spent there before an event.

    `raftstate_agent_transitions` counts accepted events by `source`, `event` and `target`.
    `raftstate_agent_refusals` counts refused ones; its label `by` is "state" or "type".
    """
    if options.json:
        raise typer.BadParameter("`raftstate agent stats --json` has these figures as JSON")
    with options.reader(waits=listen is not None) as client:
        export(_Agents(client), listen)
