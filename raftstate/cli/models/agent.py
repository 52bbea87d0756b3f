"""agent: look at agents, send them events, and draw their tables."""

from __future__ import annotations

import json as jsonlib
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Annotated, Any

import click
import msgspec
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.registry import Collector
from rich.text import Text

from raftstate.admin.units import duration_text
from raftstate.cli._shared.common import (
    cell,
    format_time,
    is_number,
    json_text,
    new_table,
    parse_json,
    plain,
    print_json,
    print_lines,
    print_table,
    printable,
    short_cell,
)
from raftstate.cli._shared.exporter import ListenOption, export
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, NotFoundError
from raftstate.models import AgentStatus, Transition
from raftstate.models.agent import drawing as agent_drawing
from raftstate.models.base.filters import seconds_of

app = Group("agent", "Look at agents, send them events, and draw their tables.")

NameArgument = Annotated[str, Argument(help="The agent's name.")]
OwnerOption = Annotated[str | None, Option(help="Only this owner's agents.")]
IdOption = Annotated[str | None, Option(help="Makes it safe to repeat the command.")]
ByOption = Annotated[str | None, Option(help="Who does this, for the history.")]
WhyOption = Annotated[str | None, Option(help="The reason, for the history.")]
DataOption = Annotated[
    str | None,
    Option(metavar="JSON", help="An object to merge into the agent's data.", show_default=False),
]

_STATE_GAUGES = {
    "raftstate_agents": ("agents", "Agents in a state."),
    "raftstate_agent_idle_seconds": ("idle_s", "The longest time that one of them has had no event."),
    "raftstate_agent_state_seconds": ("seconds", "Time that agents spent in a state before an event."),
}


@app.add("list")
def list_agents(
    options: ClusterOptions,
    state: str | None = None,
    idle: Annotated[str | None, Option(metavar="AGE")] = None,
    owner: OwnerOption = None,
    limit: Annotated[int | None, Option(min=1, show_default="all")] = None,
) -> None:
    """List agents, the longest idle first. With --json, one object per line.

    Args:
        state: Only those in this state.
        idle: Only those that have accepted no event for so long, such as 90m, 2h or 7d.
        limit: Maximum number of agents.
    """
    seconds = None if idle is None else seconds_of(idle)
    if idle is not None and seconds is None:
        raise InvalidArgumentError(
            f"--idle takes an age such as 90m, 2h or 7d; got {idle!r:.80}", field="idle"
        )
    headings = "agent", "state", "idle", "owner", "conversation", "data"
    with options.listing(*headings, right=["idle"]) as add_row, options.reader() as client:
        matching = client.agents(state=state, idle=seconds, owner=owner)
        for agent in islice(matching, min(limit or sys.maxsize, sys.maxsize)):
            status = agent.listed
            assert status is not None
            age = _duration((datetime.now(UTC) - status.changed_at).total_seconds())
            cells = status.name, status.state, age, status.owner, status.context
            add_row(_fields(status), *map(cell, cells), _data_cell(status.data))


@app.add()
def show(options: ClusterOptions, name: NameArgument) -> None:
    """Show an agent's state, its data, and the events that it allows now. --json also has its table."""
    with options.reader() as client:
        fields = _fields(_require_status(client, name))
    if options.json:
        print_json(fields)
        return
    for field, value in fields.items():
        if value is not None and field != "states":
            text = value if isinstance(value, str) else jsonlib.dumps(value, ensure_ascii=False)
            print_lines(f"{field:<11} {printable(text.encode())}")


@app.add()
def history(
    options: ClusterOptions,
    name: NameArgument,
    limit: Annotated[int, Option(min=1)] = 20,
    before: Annotated[int | None, Option(min=1, show_default="the end")] = None,
) -> None:
    """List the last events of an agent, refused ones included. With --json, one object per line.

    Args:
        limit: Maximum number of events.
        before: Show only events before this position.
    """
    with options.reader() as client:
        _require_status(client, name)
        agent = client.agent(name)
        events = agent.latest(limit) if before is None else agent.history(before=before, limit=limit)
    headings = "#", "time (UTC)", "event", "state", "after", "by", "data", "why"
    with options.listing(*headings, right=["#", "after"]) as add_row:
        for each in events:
            event = each.event + (f" ({each.other})" if each.other else "")
            state = "refused" if each.error else _state_change(each)
            cells = str(each.position), format_time(each.at), event, state, _duration(each.seconds), each.by
            why = "; ".join(filter(None, (each.why, each.error)))
            add_row(plain(each), *map(cell, cells), _data_cell(each.sent), cell(why))


@app.add()
def send(
    options: ClusterOptions,
    name: NameArgument,
    event: Annotated[str, Argument(help="The event's name in the table.")],
    data: DataOption = None,
    id: IdOption = None,
    by: ByOption = None,
    why: WhyOption = None,
) -> None:
    """Send an event to an agent. If its state does not allow that, the exit code is 1."""
    sent = _parse_data(data)
    with options.client() as client:
        _require_status(client, name)
        _print_transition(options, client.agent(name).send(event, sent, id=id, by=by, why=why))


@app.add()
def back(
    options: ClusterOptions,
    name: NameArgument,
    to: Annotated[str | None, Argument(show_default="undo the last event")] = None,
    id: IdOption = None,
    by: ByOption = None,
    why: WhyOption = None,
) -> None:
    """Return an agent to an earlier state, with the data of that time.

    Args:
        to: The name of a state, or a position in the history.
    """
    with options.client() as client:
        states = _require_status(client, name).states
        target = int(to) if to is not None and is_number(to) and to not in states else to
        _print_transition(options, client.agent(name).back(target, id=id, by=by, why=why))


@app.add("hand-over")
def hand_over(
    options: ClusterOptions,
    name: NameArgument,
    to: Annotated[str, Argument(help="The other agent's name.")],
    context: Annotated[str | None, Option(metavar="CONVERSATION")] = None,
    event: Annotated[str | None, Option(show_default="take over")] = None,
    data: DataOption = None,
    id: IdOption = None,
    by: ByOption = None,
    why: WhyOption = None,
) -> None:
    """Hand an agent's work over to another one that exists. Both change in one commit.

    Args:
        context: The conversation to assign to the other agent.
        event: The event that the other agent gets.
        data: An object to merge into the other agent's data.
    """
    sent = _parse_data(data)
    with options.client() as client:
        for each in (name, to):
            _require_status(client, each)
        done = client.agent(name).hand_over(
            to, context=context, data=sent, event=event, id=id, by=by, why=why
        )
    _print_transition(options, done)


@app.add()
def draw(options: ClusterOptions, name: NameArgument, svg: bool = False) -> None:
    """Print a drawing of an agent's table, in Mermaid. Its state is highlighted.

    Args:
        svg: Print an SVG image instead.
    """
    with options.reader() as client:
        status = _require_status(client, name)
    if not status.states:
        raise FailedPreconditionError(f"no program has declared agent {name!r} yet, so it has no table")
    drawing = (agent_drawing.svg if svg else agent_drawing.mermaid)(status.states, status.state)
    options.report({"svg" if svg else "mermaid": drawing}, drawing.rstrip().split("\n"))


@app.add()
def stats(
    options: ClusterOptions,
    name: Annotated[str | None, Argument(help="An agent's name.", show_default="all agents")] = None,
    owner: OwnerOption = None,
) -> None:
    """Show how long agents were in each state, how often they made each transition, and what they refused."""
    with options.reader() as client:
        if name is not None:
            _require_status(client, name)
        found = client.agent_stats(owner=owner) if name is None else client.agent(name, owner=owner).stats()
    if options.json:
        keys = "source", "event", "target", "count"
        made = [
            dict(zip(keys, (*transition, count), strict=True))
            for transition, count in found.transitions.items()
        ]
        print_json({**msgspec.structs.asdict(found), "states": plain(found.states), "transitions": made})
        return
    columns = "agents", "longest idle", "time in all", "mean time"
    states = new_table("state", *columns, right=columns)
    for state, each in found.states.items():
        times = each.idle_s if each.agents else None, each.seconds, each.mean_s
        states.add_row(cell(state), f"{each.agents:,}", *map(_duration, times))
    transitions = new_table("from", "event", "to", "count", right=["count"])
    for transition, count in found.transitions.items():
        transitions.add_row(*map(cell, transition), f"{count:,}")
    for table in (states, transitions):
        if table.rows:
            print_table(table)
            print_lines("")
    print_lines(f"refused: {found.refused:,} by a state, {found.invalid:,} by a type")


@app.add()
def delete(options: ClusterOptions, name: NameArgument) -> None:
    """Delete an agent and its history. If this is interrupted, repeat it."""
    with options.client() as client:
        if not client.agent(name).delete():
            raise _not_found(name)
    options.report({"deleted": name}, f"deleted {printable(name.encode())}")


def _require_status(client: Client, name: str) -> AgentStatus:
    status = client.agent(name).status()
    if status is None:
        raise _not_found(name)
    return status


def _not_found(name: str) -> NotFoundError:
    return NotFoundError(f"there is no agent {name!r}; `raftstate agent list` shows the names")


def _parse_data(data: str | None) -> object:
    try:
        return None if data is None else parse_json(data, "--data")
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgumentError(
            f"""--data takes JSON, such as '{{"number": 7}}': {error}""", field="data"
        ) from None


def _print_transition(options: ClusterOptions, done: Transition) -> None:
    repeated = "" if done.new else " (was done before)"
    readable = printable(f"{done.event}: {_state_change(done)}{repeated}".encode())
    options.report({**plain(done), "new": done.new}, readable)


def _state_change(done: Transition) -> str:
    if done.source == done.target:
        return done.target or ""
    return f"{done.source} -> {done.target}"


def _fields(status: AgentStatus) -> dict[str, Any]:
    return {**plain(status), "events": status.events}


def _data_cell(data: object) -> Text:
    return short_cell("" if data is None else json_text(data))


def _duration(seconds: float | None) -> str:
    return "" if seconds is None else duration_text(max(0, seconds))


# ---- the figures of all agents, for Prometheus
#
# All are gauges. A deleted agent leaves the sums, and Prometheus would take a falling counter for a restart.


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


@app.add()
def metrics(options: ClusterOptions, listen: ListenOption = None) -> None:
    """Print the figures of all agents for Prometheus, or serve them.

    Three gauges have the label `state`. `raftstate_agents` counts the agents in it.
    `raftstate_agent_idle_seconds` is the longest time that one of them has had no event.
    `raftstate_agent_state_seconds` is the time that agents spent there before an event.

    `raftstate_agent_transitions` counts accepted events by `source`, `event` and `target`.
    `raftstate_agent_refusals` counts refused ones; its label `by` is "state" or "type".
    """
    if options.json:
        raise click.BadParameter("`raftstate agent stats --json` has these figures as JSON")
    with options.reader(waits=listen is not None) as client:
        export(_Agents(client), listen)
