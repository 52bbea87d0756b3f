"""workflow: inspects and manages workflows."""

from __future__ import annotations

from itertools import islice
from typing import Annotated, Any

import msgspec
from click.exceptions import Exit

from raftstate.admin.indenting import indented_lines
from raftstate.cli._shared.common import (
    cell,
    format_time,
    json_text,
    new_table,
    parse_json,
    plain,
    print_json,
    print_lines,
    print_table,
    print_traceback,
    printable,
    tell,
)
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.periods import SinceOption, UntilOption, period_of
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client
from raftstate.errors import InvalidArgumentError, NotFoundError, PermissionDeniedError
from raftstate.integrations.langgraph.inspection import FROM_OUTSIDE, checkpoints_of
from raftstate.models import Step, Workflow
from raftstate.models.base.log.rows import OPEN

_LINES_AT_ONCE = 1_000

app = Group("workflow", "Inspect workflows, restore checkpoints, and delete old data.")

NameArgument = Annotated[str, Argument(help="The workflow's name.")]
IdOption = Annotated[str | None, Option("--id", help="The checkpoint's id.", show_default="the newest")]
TagOption = Annotated[str | None, Option(help="The checkpoint's tag.")]
MetadataOption = Annotated[
    list[str] | None,
    Option(
        metavar="KEY=VALUE",
        help="Only with this in the metadata. VALUE is JSON, or else text. May be repeated.",
        show_default=False,
    ),
]
OutcomeOption = Annotated[
    str | None,
    Option(
        metavar="done|failed|abandoned",
        help="Only those whose last run had this outcome.",
        show_default=False,
    ),
]
OwnerOption = Annotated[str | None, Option(help="Only this owner's.")]


@app.add("list")
def list_workflows(
    options: ClusterOptions,
    status: Annotated[str | None, Option(metavar="running|idle")] = None,
    tag: str | None = None,
    metadata: MetadataOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
    outcome: OutcomeOption = None,
    owner: OwnerOption = None,
    newest_first: bool = False,
) -> None:
    """Print the names of workflows.

    --metadata looks at the newest checkpoint. --since and --until look at the time of the last checkpoint,
    step, event or failed run.

    Args:
        status: Only those that a worker has claimed, or only the others.
        tag: Only those that have a checkpoint with this tag.
        newest_first: Sort them by time, and not by name.
    """
    filters: dict[str, Any] = {"status": status, "tag": tag, **_filters(metadata, since, until)}
    filters |= {"outcome": outcome, "owner": owner, "newest_first": newest_first}
    with options.reader() as client:
        for name in client.workflows(**filters):
            options.report(name, printable(name.encode()))


@app.add()
def recent(
    options: ClusterOptions,
    outcome: OutcomeOption = None,
    owner: OwnerOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
    limit: Annotated[int, Option(min=1)] = 20,
) -> None:
    """Show the newest workflows, and how each has ended. With --json, one object per line.

    Args:
        limit: Maximum number of workflows.
    """
    filters: dict[str, Any] = {"outcome": outcome, "owner": owner, **period_of(since, until)._asdict()}
    with options.reader() as client:
        found = client.recent_workflows(limit, **filters)
    with options.listing("workflow", "last active", "outcome", "error") as add_row:
        for each in found:
            state = "running" if each.status == "running" else each.outcome or ""
            cells = cell(each.name), format_time(each.updated_at), state, cell(each.error)
            add_row(msgspec.to_builtins(each), *cells)


@app.add()
def show(
    options: ClusterOptions,
    name: NameArgument,
    limit: Annotated[int, Option(min=1)] = 20,
    tag: TagOption = None,
    metadata: MetadataOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Show who has claimed a workflow, its steps, its newest checkpoints, and how its last run ended.

    The filters choose among the checkpoints.

    Args:
        limit: Maximum number of checkpoints.
    """
    filters = _filters(metadata, since, until)
    with options.reader() as client:
        workflow = _open(client, name)
        owner = workflow.owner()
        steps = workflow.steps()
        checkpoints = workflow.list(limit, tag=tag, **filters)
        runs = workflow.runs()
        attempts = workflow.failed_attempts()
    if options.json:
        print_json(
            {
                "name": name,
                "owner": owner,
                "runs": [msgspec.to_builtins(run) for run in runs],
                "steps": [msgspec.to_builtins(step) for step in steps],
                "checkpoints": [msgspec.to_builtins(each, enc_hook=str) for each in checkpoints],
            }
        )
        return
    print_lines(f"claimed by {owner}" if owner else "claimed by nobody")
    table = new_table("step", "done", "took", "result", right=["took"])
    for step in steps:
        took = "" if step.seconds is None else f"{step.seconds:,.3f} s"
        table.add_row(cell(step.name), format_time(step.done_at), took, _result(step))
    print_table(table)
    table = new_table("checkpoint", "saved", "state", "stored", "tag")
    for each in checkpoints:
        sizes = (f"{each.size:,} bytes", f"{each.stored_bytes:,} bytes")
        table.add_row(cell(each.id), format_time(each.created_at), *sizes, cell(each.tag or ""))
    print_table(table)
    done = {step.name for step in steps}
    for step_name, error in {each.step: each.error for each in attempts if each.step not in done}.items():
        print_lines(printable(f"step {step_name!r} failed: {error}".encode()))
    if runs and runs[0].outcome is not None:
        print_lines(f"run {runs[0].number}: {runs[0].outcome}, {format_time(runs[0].at)}")
        print_traceback(runs[0].traceback)


@app.add()
def events(
    options: ClusterOptions,
    name: NameArgument,
    limit: Annotated[int, Option(min=1)] = 100,
    type: str | None = None,
    correlation_id: str | None = None,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Show the last events of a workflow. With --json, one object per line.

    Args:
        limit: Maximum number of events.
        type: Only events of this type.
        correlation_id: Only events with this correlation id.
    """
    period = period_of(since, until)
    with options.reader() as client:
        found = _open(client, name).events.list(
            before=OPEN,
            limit=limit,
            type=type,
            correlation_id=correlation_id,
            since=period.since,
            until=period.until,
        )
    with options.listing("event", "time", "type", "correlation", "data", right=["event"]) as add_row:
        for event in found:
            texts = event.type, event.correlation_id, json_text(event.data)
            add_row(plain(event), str(event.position), format_time(event.at), *map(cell, texts))


@app.add()
def timeline(
    options: ClusterOptions,
    name: NameArgument,
    limit: Annotated[int, Option(min=1)] = 100,
) -> None:
    """Show a workflow's steps, failed attempts, checkpoints and outcomes, or a LangGraph thread's steps.

    Args:
        limit: Maximum number of checkpoints.
    """
    with options.reader() as client:
        workflow = client.workflow(name)
        if not _exists(workflow):
            _print_thread(options, client, name, limit)
            return
        steps = workflow.steps()
        checkpoints = workflow.list(limit)
        runs = workflow.runs(limit)
        attempts = workflow.failed_attempts()
    rows = [(step.revision, step.done_at, "step", step.name, _result(step)) for step in steps]
    rows += [(each.revision, each.created_at, "checkpoint", each.id, each.tag or "") for each in checkpoints]
    rows += [(run.revision, run.at, "run", run.outcome, run.error or "") for run in runs if run.outcome]
    rows += [(each.revision, each.ended_at, "attempt", each.step, each.error) for each in attempts]
    table = new_table("time", "what", "name", "")
    for revision, time, what, which, more in sorted(rows):
        if options.json:
            row = {"revision": revision, "at": time.isoformat(), "what": what, "name": which}
            print_json(row | ({"error": more or None} if what in ("run", "attempt") else {}))
        else:
            table.add_row(format_time(time), what, cell(which), cell(more))
    if not options.json:
        print_table(table)


def _print_thread(options: ClusterOptions, client: Client, name: str, limit: int) -> None:
    """Print the steps of a LangGraph thread. Raises `NotFoundError` if there is none with this name."""
    try:
        found = client._run(checkpoints_of(client._async, name, limit=limit))
    except (PermissionDeniedError, InvalidArgumentError):  # the user asked for a workflow, and may read those
        raise _not_found(name) from None
    if not found:
        raise _not_found(name)
    with options.listing("time", "step", "then ran", "checkpoint") as add_row:
        for each in reversed(found):
            nodes = [*dict.fromkeys(run.node for run in each.nodes if run.node != FROM_OUTSIDE)]
            row = {"at": each.at.isoformat() if each.at else None, "what": "checkpoint", "name": each.id}
            fields = {**row, "step": each.step or 0, "nodes": nodes}
            add_row(fields, format_time(each.at), str(each.step or 0), cell(", ".join(nodes)), each.id)


@app.add()
def diff(
    options: ClusterOptions,
    name: NameArgument,
    old: str,
    new: Annotated[str | None, Argument(show_default="the newest")] = None,
) -> None:
    """Show the differences between the states of two checkpoints.

    Args:
        old: The id or tag of a checkpoint.
        new: The id or tag of another checkpoint.
    """
    with options.reader() as client:
        found = client.workflow(name).diff(old, new)
    for each in found:
        options.report(plain(each), str(each))


@app.add()
def restore(
    options: ClusterOptions,
    name: NameArgument,
    id: IdOption = None,
    tag: TagOption = None,
    save: bool = False,
) -> None:
    """Print the state of a checkpoint as JSON.

    Args:
        save: Save it again as the newest checkpoint, so that the next worker continues from it.
    """
    with options.reader() as client:
        workflow = _open(client, name)
        restored = workflow.restore(id, tag=tag)
        if restored is None:
            raise NotFoundError(f"workflow {name!r} has no checkpoint")
        if save:
            worker = workflow.owner()
            saved = workflow.roll_back(restored.checkpoint.id)
            tell(f"saved checkpoint {restored.checkpoint.id} again, as the newest: {saved.id}")
            if worker is not None:
                tell(
                    f"{printable(worker.encode())} runs this workflow, and may write over the"
                    " restored state. Stop it, and repeat this command"
                )
    if options.json:
        print_json(plain(restored.state))
        return
    lines = indented_lines(json_text(restored.state))
    while batch := [*islice(lines, _LINES_AT_ONCE)]:
        print_lines(*batch)


@app.add()
def fork(
    options: ClusterOptions,
    name: NameArgument,
    new_name: str,
    id: IdOption = None,
    tag: TagOption = None,
) -> None:
    """Create another workflow that continues from a checkpoint of this one.

    It has the results of all steps done before the checkpoint.

    Args:
        new_name: Name of the new workflow.
    """
    with options.client() as client:
        [checkpoint] = client.workflow(name).fork(new_name, id, tag=tag).list(1)
    if options.json:
        print_json({"name": new_name, "checkpoint": checkpoint.id})


@app.add()
def verify(options: ClusterOptions, name: NameArgument) -> None:
    """Read every checkpoint and show those that can't be restored. If there are any, the exit code is 1."""
    with options.reader() as client:
        damaged = _open(client, name).verify()
    for each in damaged:
        options.report(plain(each), printable(each.reason.encode()))
    if damaged:
        raise Exit(1)


@app.add()
def prune(
    options: ClusterOptions,
    name: NameArgument,
    keep: Annotated[int | None, Option(min=1, show_default="1 with --older-than-days")] = None,
    older_than_days: Annotated[float | None, Option(min=0)] = None,
    with_tagged: bool = False,
) -> None:
    """Delete old checkpoints. Workers can keep saving meanwhile.

    Args:
        keep: Always keep this many of the newest checkpoints.
        older_than_days: Delete only checkpoints older than this.
        with_tagged: Also delete checkpoints with a tag.
    """
    with options.client() as client:
        workflow = _open(client, name)
        if keep is None and older_than_days is None:
            raise InvalidArgumentError("say what to keep: --keep 10, or --older-than-days 30")
        older_than = None if older_than_days is None else older_than_days * 86_400
        deleted = workflow.prune(keep, older_than=older_than, keep_tagged=not with_tagged)
    options.report({"deleted": deleted}, f"{deleted} checkpoints deleted")


@app.add()
def delete(options: ClusterOptions, name: NameArgument) -> None:
    """Delete a workflow with its checkpoints, events and step results.

    A worker that has claimed it can't write any more. If this is interrupted, repeat it.
    """
    with options.client() as client:
        existed = _exists(client.workflow(name))
        client.workflow(name).delete()  # in any case: an interrupted delete may have left something
        if not existed:
            raise _not_found(name)
    if options.json:
        print_json({"deleted": name})


def _filters(metadata: list[str] | None, since: str | None, until: str | None) -> dict[str, Any]:
    """Return the arguments that these options stand for. Raises InvalidArgumentError."""
    wanted = {}
    for pair in metadata or ():
        key, equals, text = pair.partition("=")
        if not equals:
            raise InvalidArgumentError(f"--metadata takes KEY=VALUE, got {pair!r:.80}", field="metadata")
        try:
            wanted[key] = parse_json(text, "--metadata")
        except (msgspec.DecodeError, UnicodeDecodeError):
            wanted[key] = text
    return {"metadata": wanted, **period_of(since, until)._asdict()}


def _open(client: Client, name: str) -> Workflow:
    """Return a workflow. Raises NotFoundError if it does not exist."""
    workflow = client.workflow(name)
    if not _exists(workflow):
        raise _not_found(name)
    return workflow


def _exists(workflow: Workflow) -> bool:
    is_begun = workflow.list(1) or workflow.owner() or workflow.steps() or workflow.runs(1)
    return bool(is_begun or workflow.events.list(limit=1))


def _not_found(name: str) -> NotFoundError:
    return NotFoundError(f"there is no workflow {name!r}; `raftstate workflow list` shows the names")


def _result(step: Step) -> str:
    return step.error or f"{step.size:,} bytes"
