"""queue show: lists jobs, or shows one."""

from __future__ import annotations

import sys
from itertools import islice
from typing import Annotated, Any, Literal

import click

from raftstate._util.shell import command
from raftstate.cli._shared.common import (
    cell,
    format_time,
    json_text,
    one_line,
    plain,
    print_json,
    print_lines,
    print_traceback,
    printable,
    short_cell,
    tell,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    LabelOption,
    OwnerOption,
    labels_argument,
    require_in_use,
    require_job,
)
from raftstate.client.sync_client import Client
from raftstate.models import Job, Wait
from raftstate.models.interface.job_lists import line_of
from raftstate.models.interface.jobs import job_hints
from raftstate.models.queue.diagnosis.held import answer_commands
from raftstate.models.queue.stored.wait_record import HELD

_Status = Literal["scheduled", "waiting", "delayed", "running", "done", "dead", "cancelled"]
_FIELDS = ("id", "queue", "status", "data", "round", "tries", "priority", "group", "owner", "key", "cron")
_LINKS = ("waiting_for", "parent")
_TIMES = ("created_at", "due_at", "started_at", "ended_at")


def show(
    options: ClusterOptions,
    name: Annotated[str | None, Argument(show_default="all queues")] = None,
    id: Annotated[str | None, Argument(show_default="all jobs")] = None,
    status: Annotated[_Status | None, Option(show_default="all")] = None,
    owner: OwnerOption = None,
    label: LabelOption = None,
    waiting_for: Literal["sleep", "message", "children", "question"] | None = None,
    topic: str | None = None,
    limit: Annotated[int, Option(min=1)] = 50,
    after: Annotated[str | None, Option(metavar="CURSOR")] = None,
) -> None:
    """List jobs, or show one with its labels, result, tries and log. With --json, one object per job.

    Args:
        name: The queue's name.
        id: The job's id.
        status: List only jobs with this status. "waiting" includes the delayed ones.
        owner: List only this owner's jobs.
        label: List only jobs with this label. Repeat it for jobs that have several.
        waiting_for: List only jobs that wait for this: sleep, message, children or question.
        topic: List only jobs that wait for a message of this topic.
        limit: Maximum number of jobs.
        after: List the next page. Give the cursor that the previous page has printed.
    """
    if name is None and after is not None:
        raise click.BadParameter("--after goes on in one queue; give its name")
    filters: dict[str, Any] = {"status": status, "owner": owner, "waiting_for": waiting_for, "topic": topic}
    filters |= {"labels": labels_argument(label), "limit": limit + 1, "after": after}
    with options.reader() as client:
        if name is not None and id is not None:
            _show_job(options, client, require_job(client.queue(name), id))
            return
        queues = map(client.queue, client.queues() if name is None else [name])
        matching = (job for queue in queues for job in queue.jobs(**filters))
        jobs = list(islice(matching, min(limit + 1, sys.maxsize)))
        if name is not None and not jobs:
            require_in_use(client.queue(name))
    _list_jobs(options, jobs[:limit], shows_queue=name is None)
    if len(jobs) > limit:
        onward = "name a queue" if name is None else f"go on with --after {jobs[limit - 1].cursor}"
        more = f"see --limit and --status, or {onward}"
        tell(f"there are more than these {limit:,}; {more}")


def _list_jobs(options: ClusterOptions, jobs: list[Job], *, shows_queue: bool) -> None:
    waits = ["waits for"] if any(job.waiting_for for job in jobs) else []
    headings = *["queue"] * shows_queue, "job", "status", "tries", "added (UTC)", "data", "error", *waits
    with options.listing(*headings, right=["tries"]) as add_row:
        for job in jobs:
            fields = _fields(job) | {"cursor": job.cursor}
            names = [cell(job.queue), cell(job.id)] if shows_queue else [cell(job.id)]
            texts = [short_cell(json_text(job.data)), short_cell(fields["warning"] or job.error or "")]
            if waits:
                texts.append(short_cell("; ".join(map(_describe_wait, job.waiting_for)), 120))
            add_row(fields, *names, job.status, str(job.tries), format_time(job.created_at), *texts)


def _show_job(options: ClusterOptions, client: Client, job: Job) -> None:
    result = job.result(timeout=options.timeout) if job.status == "done" else None
    fields = _fields(job) | plain({"result": result, "progress": job.last_progress()})
    lines = job.logs()
    attempts = job.attempts()
    labels = job.labels()
    rounds = job.rounds()
    runs = job.runs()
    hints = client._run(job_hints(job._async, options.timeout))
    if options.json:
        fields |= plain({"hints": hints, "traceback": job.traceback, "log": lines, "attempts": attempts})
        print_json(fields | plain({"labels": labels, "rounds": rounds, "runs": runs}))
        return
    for name, value in fields.items():
        if value is not None and name != "waiting_for":
            _print_field(name, printable(value.encode()) if isinstance(value, str) else json_text(value))
    if fields["warning"]:
        advice = "check what is still in effect, and undo only that by hand; don't retry the job after that"
        _print_field("to do", advice)
    for label in labels.items():
        _print_field("label", printable("=".join(label).encode()))
    for kept in rounds:
        _print_field("kept round", f"{kept.number}, ended {format_time(kept.ended_at)}")
    if job.status == "scheduled":
        _print_field("next time", format_time(job.due_at))
    for run in runs:
        _print_field("run", printable(f"{format_time(run.due_at)}  {run.status}  {run.id or ''}".encode()))
    for wait in job.waiting_for:
        _print_wait(job, wait, f"queue send{options.url_option()}")
    for hint in hints:
        if (hint.kind, hint.queue, hint.id) != ("held", job.queue, job.id):  # its fields have said that
            _print_field("hint", one_line(str(hint)))
    for each in attempts:
        outcome = f"{each.outcome}  {each.worker}  {each.error or ''}".rstrip()
        print_lines(f"{format_time(each.started_at)}  try {each.number}  {printable(outcome.encode())}")
    for line in lines:
        logged = printable(f"{line.level}  {line.message}".encode())
        print_lines(f"{format_time(line.at)}  try {line.attempt}  {logged}")
    print_traceback(job.traceback)


def _print_wait(job: Job, wait: Wait, send: str) -> None:
    if wait.topic == HELD:
        _print_field("to free it", "roll back the deploy, or let it go on with this code:")
        for each in answer_commands(job.queue, job.id, wait.name, send):
            _print_field("", each)
    else:
        _print_field("waits for", printable(_describe_wait(wait).encode()))
        if wait.topic is None or wait.schema != {"type": "boolean"}:
            return
        for name, answer in (("to answer", "true"), ("or", "false")):
            _print_field(name, command(send, job.queue, job.id, wait.topic, answer))
    if "***" in send:
        _print_field("", "first replace *** in --url with what you gave; it is hidden, as it may be a secret")


def _print_field(name: str, text: str) -> None:
    print_lines(f"{name:<11} {text}")


def _describe_wait(wait: Wait) -> str:
    if wait.topic == HELD:
        return f"held: {wait.question}"
    until = "" if wait.until is None else f" until {format_time(wait.until)}"
    question = "" if wait.question is None else f": {json_text(wait.question)}"
    return f"{wait.kind} {wait.topic or wait.name}{until}{question}"


def _fields(job: Job) -> dict[str, Any]:
    fields: dict[str, Any] = plain(
        {name: getattr(job, name) for name in (*_FIELDS, "error", *_TIMES, *_LINKS)}
    )
    line = line_of(job._async)
    fields["overlap"] = job.overlap if job.cron else None
    return fields | {"held": line.held, "warning": line.warning}
