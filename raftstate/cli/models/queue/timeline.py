"""queue timeline: what has happened in a job."""

from __future__ import annotations

from typing import Annotated

from raftstate.admin.agent_steps import AgentSteps, agent_result
from raftstate.cli._shared.common import (
    cell,
    format_time,
    json_text,
    new_table,
    plain,
    print_json,
    print_table,
    short_cell,
)
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    IdArgument,
    QueueArgument,
    require_job,
)
from raftstate.models.queue.timeline.dialogue import ModelTurn

_RoundOption = Annotated[int | None, Option(min=1, show_default="the present one")]


def timeline(
    options: ClusterOptions, name: QueueArgument, id: IdArgument, round: _RoundOption = None
) -> None:
    """Show the tries, steps, failed attempts, waits and children of a job. With --json, one per line.

    Args:
        round: Show this round of a loop. `show` lists the rounds that are kept.
    """
    table = new_table("began (UTC)", "what", "name", "status", "")
    after = None
    steps = AgentSteps()
    with options.reader() as client:
        job = require_job(client.queue(name), id)
        while page := job.timeline(after=after, round=round):
            after = page[-1].id
            for each in page:
                text = steps.read(each.name, each.result) if each.kind == "step" else None
                call = steps.call_of(each.kind, each.name)
                if options.json:
                    print_json(plain(each) | {"call": plain(call), "text": text})
                    continue
                if text is None:
                    text = "" if each.result is None else json_text(each.result)
                what = each.kind if each.number is None else f"{each.kind} {each.number}"
                what += " (dropped)" * each.is_dropped
                is_remark = each.kind in ("held", "warning")  # its end says what to do, so it is not cut
                more = (cell if is_remark else short_cell)(each.error or text)
                table.add_row(format_time(each.started_at), what, cell(each.name), each.status, more)
                if isinstance(turn := agent_result(each.result), ModelTurn):
                    table.add_row("", "", "", "tokens", f"{turn.input_tokens} in, {turn.output_tokens} out")
                if call is not None:
                    table.add_row("", "", "", "called with", short_cell(call.arguments, 200))
                elif each.arguments is not None:
                    table.add_row("", "", "", "called with", cell(each.arguments))
                for step in each.running:
                    table.add_row(format_time(step.since), "step", cell(step.name), "running", "")
                    if (call := steps.call_of("step", step.name)) is not None:
                        table.add_row("", "", "", "called with", short_cell(call.arguments, 200))
    if table.rows:
        print_table(table)
