"""thread: shows the threads of LangGraph. It needs neither LangGraph nor the graph's code."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from raftstate._util.sync_wrapper import SyncIterator
from raftstate.cli._shared.common import (
    cell,
    format_time,
    json_text,
    new_table,
    plain,
    print_json,
    print_lines,
    print_table,
)
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.integrations.langgraph.inspection import NodeRun, checkpoints_of, messages_of, state_of
from raftstate.integrations.langgraph.reading import Reader

app = Group("thread", "Inspect the threads of LangGraph.")

IdArgument = Annotated[str, Argument(help="The thread_id.")]
NamespaceOption = Annotated[
    str, Option(help="A subgraph's namespace, as `show` lists it.", show_default=False)
]
_CHANGE_LENGTH_MAX = 120


@app.add("list")
def list_threads(options: ClusterOptions) -> None:
    """Show the threads, each with the time of its newest checkpoint. With --json, one object per line."""

    with options.listing("thread", "updated") as add_row, options.reader() as client:
        for each in SyncIterator(Reader(client._async).summaries(), client._run):
            add_row(plain(each._asdict()), cell(each.thread_id), format_time(each.updated_at))


@app.add()
def show(
    options: ClusterOptions,
    id: IdArgument,
    checkpoint: Annotated[str, Option(show_default="the newest")] = "",
    namespace: NamespaceOption = "",
) -> None:
    """Show a thread's messages, the rest of its state, and the interrupts that wait for an answer.

    Args:
        checkpoint: As of this checkpoint.
    """
    with options.reader() as client:
        state = client._run(state_of(client._async, id, namespace, checkpoint))
    if options.json:
        print_json(plain(state))
        return
    print_lines(f"{state.status}, at checkpoint {state.checkpoint.id} of {format_time(state.checkpoint.at)}")
    for each in state.messages:
        print_lines(f"{each.role}: {each.text} {json_text(each.rest) if each.rest else ''}".rstrip())
    for name, value in state.values.items():
        print_lines(f"{name} = {json_text(value)}")
    for run in state.open:
        for line in _interrupts_and_error(run):
            print_lines(f"{run.node} {line}")
    if state.next:
        print_lines(f"next: {', '.join(state.next)}")
    for name in state.namespaces:
        print_lines(f"subgraph: {name}")


@app.add()
def history(
    options: ClusterOptions,
    id: IdArgument,
    limit: Annotated[int, Option(min=1)] = 20,
    namespace: NamespaceOption = "",
) -> None:
    """Show a thread's last checkpoints, and what each node changed after them.

    With --json, one object per line.

    Args:
        limit: Maximum number of checkpoints.
    """
    with options.reader() as client:
        found = client._run(checkpoints_of(client._async, id, namespace, limit=limit))
        if not found:
            client._run(state_of(client._async, id, namespace))  # this says what is missing
    table = new_table("time", "step", "checkpoint", "then ran", "", right=["step"])
    for each in reversed(found):
        if options.json:
            print_json(plain(each))
            continue
        first = [format_time(each.at), "" if each.step is None else str(each.step), each.id]
        lines = [
            (run.node, line)
            for run in each.nodes
            for line in [*_interrupts_and_error(run), *_changes(run)] or [""]
        ]
        for node, line in lines or [("", "")]:
            table.add_row(*map(cell, (*first, node, _cut(line))))
            first = [""] * len(first)
    if table.rows:
        print_table(table)


def _interrupts_and_error(run: NodeRun) -> Iterator[str]:
    yield from (f"asks {json_text(value)}" for value in run.interrupts)
    if run.error:
        yield f"failed: {run.error}"


def _changes(run: NodeRun) -> Iterator[str]:
    for channel, value in (run.changes or {}).items():
        if channel == "messages":
            yield from (f"{each.role}: {each.text or json_text(each.rest)}" for each in messages_of(value))
        else:
            yield f"{channel} = {json_text(value)}"


def _cut(line: str) -> str:
    return line if len(line) <= _CHANGE_LENGTH_MAX else f"{line[:_CHANGE_LENGTH_MAX]}…"
