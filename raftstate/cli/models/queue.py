"""queue: look at jobs, step in, and run workers."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import islice
from typing import Annotated, Any, Literal

import msgspec
import typer

from raftstate._util.shell import command
from raftstate.admin import answers
from raftstate.admin.agent_steps import AgentSteps, agent_result
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import (
    cell,
    format_time,
    group,
    json_text,
    new_table,
    one_line,
    plain,
    print_json,
    print_table,
    print_text,
    printable,
    short_cell,
    tell,
)
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models import queue_retry
from raftstate.cli.models.queue_add import LabelOption, add, json_argument, labels_argument
from raftstate.cli.models.queue_metrics import metrics
from raftstate.cli.models.queue_work import work
from raftstate.client.sync_client import Client
from raftstate.errors import NotFoundError
from raftstate.models import Job, Queue, QueueLimits, Wait
from raftstate.models.interface.job_lists import line_of
from raftstate.models.interface.jobs import job_hints, repair_rates, stored_limits, wait_counts
from raftstate.models.queue.diagnosis.held import answer_commands
from raftstate.models.queue.stats import QueueStats
from raftstate.models.queue.stored.limits import describe_overrides
from raftstate.models.queue.stored.wait_record import HELD
from raftstate.models.queue.timeline.dialogue import ModelTurn

app = group("queue", "Look at jobs, answer, retry or cancel them, set limits, and run workers.")

QueueArgument = Annotated[str, typer.Argument(help="The queue's name.", show_default=False)]
_IdArgument = Annotated[str, typer.Argument(help="The job's id.", show_default=False)]
_Status = Literal["scheduled", "waiting", "delayed", "running", "done", "dead", "cancelled"]
_COUNTS = ("waiting", "delayed", "running", "done", "dead", "cancelled", "schedules", "workers")
_FIELDS = ("id", "queue", "status", "data", "round", "tries", "priority", "group", "owner", "key", "cron")
_LINKS = ("waiting_for", "parent")
_TIMES = ("created_at", "due_at", "started_at", "ended_at")

_OwnerOption = Annotated[str | None, typer.Option(show_default="all")]
_RoundOption = Annotated[int | None, typer.Option(min=1, show_default="the present one")]


@app.command("list")
def list_queues(options: ClusterOptions) -> None:
    """List the queues with their figures. With --json, one object per line.

    "waiting" jobs are ready for a worker, and "delayed" ones wait for a time, a message or children. With the
    running ones, they are "unfinished". "waiting for" counts a job once for each kind of wait that it has.
    A line below the table names each limit that differs from the code's.
    """
    notes = []
    numbers = *_COUNTS, "oldest", "mean time", "unfinished"
    with (
        options.listing("queue", *numbers, "waiting for", right=numbers) as add_row,
        options.reader() as client,
    ):
        for name in client.queues():
            queue = client.queue(name)
            stats = queue.stats()
            stored = client._run(stored_limits(queue._async))
            fields = {"name": name, **msgspec.structs.asdict(stats), "limits": plain(stored.in_force)}
            fields["limits_in_code"] = stored.overridden
            if stored.overridden:
                reset = command(f"queue limits{options.url_option()} --reset", name)
                differences = describe_overrides(stored, stored.overridden)
                notes.append(f"queue {name!r} has an operator's {differences}; to go back: {reset}")
            counts = (f"{getattr(stats, each):,}" for each in _COUNTS)
            mean = "" if stats.mean_s is None else f"{stats.mean_s:,.3f} s"
            unfinished = f"{stats.waiting + stats.delayed + stats.running:,}"
            add_row(
                fields,
                cell(name),
                *counts,
                f"{stats.oldest_s:,.0f} s",
                mean,
                unfinished,
                _describe_waits(queue, stats),
            )
    if not options.json:
        for note in notes:
            print_text(one_line(note))


def _describe_waits(queue: Queue, stats: QueueStats) -> str:
    """Say what the unfinished jobs of a queue wait for."""
    waits = queue._run(wait_counts(queue._async)) if stats.delayed else {}
    questions = waits.pop("question", 0)
    parked = waits.pop("any", 0)
    counts = {"worker": stats.waiting, **waits, "due time": stats.delayed - parked}
    parts = {kind: f"{kind} {count:,}" for kind, count in counts.items() if count > 0}
    if questions and "message" in parts:
        parts["message"] += f" (question {questions:,})"
    return ", ".join(parts.values())


@app.command()
def show(
    options: ClusterOptions,
    name: Annotated[str | None, typer.Argument(show_default="all queues")] = None,
    id: Annotated[str | None, typer.Argument(show_default="all jobs")] = None,
    status: Annotated[_Status | None, typer.Option(show_default="all")] = None,
    owner: _OwnerOption = None,
    label: LabelOption = None,
    waiting_for: Literal["sleep", "message", "children", "question"] | None = None,
    topic: str | None = None,
    limit: Annotated[int, typer.Option(min=1)] = 50,
    after: Annotated[str | None, typer.Option(metavar="CURSOR")] = None,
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
        raise typer.BadParameter("--after goes on in one queue; give its name")
    filters: dict[str, Any] = {"status": status, "owner": owner, "waiting_for": waiting_for, "topic": topic}
    filters |= {"labels": labels_argument(label), "limit": limit + 1, "after": after}
    with options.reader() as client:
        if name is not None and id is not None:
            _show_job(options, client, _require_job(client.queue(name), id))
            return
        queues = map(client.queue, client.queues() if name is None else [name])
        matching = (job for queue in queues for job in queue.jobs(**filters))
        jobs = list(islice(matching, min(limit + 1, sys.maxsize)))
        if name is not None and not jobs:
            _require_in_use(client.queue(name))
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
        print_text(f"{format_time(each.started_at)}  try {each.number}  {printable(outcome.encode())}")
    for line in lines:
        logged = printable(f"{line.level}  {line.message}".encode())
        print_text(f"{format_time(line.at)}  try {line.attempt}  {logged}")
    for text in (job.traceback or "").splitlines():
        print_text(printable(text.encode()))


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
    print_text(f"{name:<11} {text}")


def _describe_wait(wait: Wait) -> str:
    if wait.topic == HELD:
        return f"held: {wait.question}"
    until = "" if wait.until is None else f" until {format_time(wait.until)}"
    question = "" if wait.question is None else f": {json_text(wait.question)}"
    return f"{wait.kind} {wait.topic or wait.name}{until}{question}"


@app.command()
def timeline(
    options: ClusterOptions, name: QueueArgument, id: _IdArgument, round: _RoundOption = None
) -> None:
    """Show the tries, steps, failed attempts, waits and children of a job. With --json, one per line.

    Args:
        round: Show this round of a loop. `show` lists the rounds that are kept.
    """
    table = new_table("began (UTC)", "what", "name", "status", "")
    after = None
    steps = AgentSteps()
    with options.reader() as client:
        job = _require_job(client.queue(name), id)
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


@app.command()
def send(
    options: ClusterOptions,
    name: QueueArgument,
    id: _IdArgument,
    topic: Annotated[str, typer.Argument(show_default=False)],
    data: Annotated[str, typer.Argument()] = "null",
    message_id: str | None = None,
    or_add: Annotated[str | None, typer.Option(metavar="DATA")] = None,
    owner: str | None = None,
    label: LabelOption = None,
) -> None:
    """Send a job a message, such as the answer to its question.

    An answer that does not fit the question's type is refused.

    Args:
        topic: The topic that the job passes to `receive`.
        data: The message as JSON, such as true or '"yes"'.
        message_id: The job accepts only one message with this id, so you can repeat the command.
        or_add: If there is no such job, or it is done, add it with these data as JSON. They must have the
            type that the job expects.
        owner: With --or-add, the job's owner.
        label: With --or-add, a label of the job. Repeat it for more.
    """
    if or_add is None and (owner or label):
        raise typer.BadParameter("--owner and --label describe a new job; give --or-add, too")
    value = json_argument(data)
    with options.client() as client:
        queue = client.queue(name)
        job = _require_job(queue, id) if or_add is None else queue.job(id)
        waits = () if job is None else job.waiting_for
        topics = sorted({wait.topic for wait in waits if wait.topic is not None})
        answers.check_answer(answers.typed_wait(waits, topic), value)
        if or_add is None:
            assert job is not None
            is_new = job.send(topic, value, id=message_id)
        else:
            new_job = {"data": json_argument(or_add), "owner": owner, "labels": labels_argument(label)}
            is_new = queue.send_or_add(id, topic, value, message_id=message_id, **new_job)
    options.report({"new": is_new}, "sent the message" if is_new else "this message was sent before")
    if is_new and topics and topic not in topics:
        tell(
            f"the job waits for {' and '.join(map(repr, topics))}, not for {topic!r}; "
            "the message stays until the job asks for it"
        )


@app.command()
def retry(
    options: ClusterOptions,
    name: QueueArgument,
    ids: Annotated[list[str] | None, typer.Argument(show_default=False)] = None,
    dead: bool = False,
    owner: _OwnerOption = None,
    label: LabelOption = None,
    error: str | None = None,
    failed_step: str | None = None,
    from_step: str | None = None,
    dry_run: bool = False,
    yes: bool = False,
) -> None:
    """Let jobs that have ended run again.

    Args:
        ids: The ids of the jobs.
        dead: Retry all dead jobs.
        owner: With --dead, only this owner's.
        label: With --dead, only jobs with this label. Repeat it for jobs that have several.
        error: Retry the dead jobs whose error has this class name, or contains this text.
        failed_step: Retry the dead jobs that failed in this step.
        from_step: Run them again from this step, wait or child. The command first shows which results it will
            drop.
        dry_run: Only show what would run again.
        yes: With --from-step, don't ask on a terminal.
    """
    if "" in (error, failed_step, from_step):
        raise typer.BadParameter("--error, --failed-step and --from-step must not be empty")
    dead |= bool(error or failed_step)
    if dead == bool(ids) or (ids and (owner or label)):
        raise typer.BadParameter("give the ids of jobs, or --dead with its filters")
    with options.client() as client:
        queue = client.queue(name)
        if ids:
            jobs = [_require_job(queue, id) for id in ids]
        else:
            listed = queue.jobs(status="dead", owner=owner, labels=labels_argument(label))
            jobs = queue_retry.failed_with(listed, error, failed_step)
        if not jobs:
            _require_in_use(queue)
        fields = {}
        if from_step is not None or dry_run:
            plans = queue_retry.plans_for(jobs, from_step, skips=dead)
            jobs = list(plans)
            fields = queue_retry.plan_fields(plans)
            if dry_run:
                options.report(fields, queue_retry.plan_text(plans))
                return
            if plans:
                queue_retry.confirm(plans, is_json=options.json, yes=yes)
        if dead:
            retried = queue_retry.retry_dead(queue, jobs, owner, from_step)
            _change_jobs(options, jobs, lambda job: job.id in retried, "retried", **fields)
        else:
            _change_jobs(
                options, jobs, lambda job: queue_retry.retry_from(job, from_step), "retried", **fields
            )


_UNDOES_NOTHING = "a plain cancel undoes nothing, so check the finished steps (raftstate queue timeline)"


@app.command()
def cancel(
    options: ClusterOptions,
    name: QueueArgument,
    ids: Annotated[list[str] | None, typer.Argument(show_default=False)] = None,
    status: Literal["waiting", "delayed", "running", "scheduled"] | None = None,
    owner: _OwnerOption = None,
    label: LabelOption = None,
    tidy: bool = False,
) -> None:
    """Cancel schedules, or jobs that wait or run. A job's children are cancelled, too.

    Args:
        ids: The ids of the jobs.
        status: Cancel all jobs with this status. "waiting" includes the delayed ones.
        owner: With --status, only this owner's.
        label: With --status, only jobs with this label. Repeat it for jobs that have several.
        tidy: Let their functions undo their work. Without it, nothing is undone.
    """
    if bool(status) == bool(ids) or (ids and (owner or label)):
        raise typer.BadParameter("give the ids of jobs, or --status")
    note = "a job that has begun ends once a worker has undone its work" if tidy else _UNDOES_NOTHING
    with options.client() as client:
        queue = client.queue(name)
        if status is None:
            jobs = [_require_job(queue, id) for id in ids or ()]
            _change_jobs(options, jobs, lambda job: job.cancel(tidy=tidy), "cancelled", note=note)
        else:
            _require_in_use(queue)
            count = queue.cancel_all(status=status, owner=owner, labels=labels_argument(label), tidy=tidy)
            options.report({"count": count}, f"cancelled {counted(count, 'job')}")
            _print_note(options, note if count else "")


@app.command()
def wake(
    options: ClusterOptions,
    name: QueueArgument,
    ids: Annotated[list[str], typer.Argument(show_default=False)],
) -> None:
    """Let jobs go on now: end their delay, sleep or pause before a retry, or let their wait time out.

    It also repairs a schedule whose next time is too late because a clock was ahead.

    Args:
        ids: The ids of the jobs.
    """
    with options.client() as client:
        _change_jobs(options, [_require_job(client.queue(name), id) for id in ids], Job.wake, "woken")


@app.command("run-now")
def run_now(options: ClusterOptions, name: QueueArgument, id: _IdArgument) -> None:
    """Let a schedule add a job now. Its next time stays as it is.

    Args:
        id: The schedule's id.
    """
    with options.client() as client:
        added = _require_job(client.queue(name), id).run_now()
    options.report({"id": added}, f"added job {added!r}")


@app.command()
def pause(options: ClusterOptions, name: QueueArgument) -> None:
    """Stop starting the jobs of a queue until `resume`. Running jobs go on."""
    with options.client() as client:
        _require_in_use(client.queue(name))
        client.queue(name).pause()
    options.report({"paused": True}, f"paused queue {name!r}")


@app.command()
def resume(options: ClusterOptions, name: QueueArgument) -> None:
    """Let the jobs of a paused queue begin again."""
    with options.client() as client:
        _require_in_use(client.queue(name))
        client.queue(name).resume()
    options.report({"paused": False}, f"resumed queue {name!r}")


@app.command()
def limits(
    options: ClusterOptions,
    name: QueueArgument,
    limit: Annotated[int | None, typer.Option(min=1)] = None,
    rate: Annotated[str | None, typer.Option(metavar="COUNT/SECONDS")] = None,
    limit_per_key: Annotated[int | None, typer.Option(min=1)] = None,
    rate_per_key: Annotated[str | None, typer.Option(metavar="COUNT/SECONDS")] = None,
    fair: bool = False,
    clear: bool = False,
    reset: bool = False,
    repair_rate: bool = False,
) -> None:
    """Show the limits of a queue, or change them for all its workers.

    A limit that you set here wins over the code's until --reset, also when workers start or the code changes.

    Args:
        limit: How many jobs may run at once.
        rate: How many jobs may begin in a period, such as 100/60.
        limit_per_key: Like --limit, but for each key or owner.
        rate_per_key: Like --rate, but for each key or owner.
        fair: Let keys and owners take turns.
        clear: Remove the limits that are not given.
        reset: Go back to the limits in the code, for those that are not given.
        repair_rate: Use this if a clock was ahead and the rate now holds jobs back. Earlier starts then count
            against the rate for at most one more period.
    """
    changes = limit or rate or limit_per_key or rate_per_key or fair or clear
    if clear and reset:
        raise typer.BadParameter("give --clear or --reset, not both")
    with options.client() if changes or reset or repair_rate else options.reader() as client:
        queue = client.queue(name)
        if reset and not changes:
            queue.reset_limits()
        if changes:
            before = client._run(stored_limits(queue._async))
            old = QueueLimits() if clear else before.reset() if reset else before
            queue.set_limits(
                limit=limit or old.limit,
                rate=_parse_rate(rate) or old.rate,
                limit_per_key=limit_per_key or old.limit_per_key,
                rate_per_key=_parse_rate(rate_per_key) or old.rate_per_key,
                fair=fair or old.fair,
            )
        if repair_rate:
            client._run(repair_rates(queue._async))
        stored = client._run(stored_limits(queue._async))
    fields = msgspec.structs.asdict(stored.in_force)
    in_code = {field: f"  (code: {json_text(value)})" for field, value in stored.overridden.items()}
    lines = (f"{field:<14} {json_text(value)}{in_code.get(field, '')}" for field, value in fields.items())
    options.report(fields | {"limits_in_code": stored.overridden}, "\n".join(lines))


def _parse_rate(text: str | None) -> tuple[int, float] | None:
    if text is None:
        return None
    count, _, seconds = text.partition("/")
    try:
        return int(count), float(seconds)
    except ValueError:
        raise typer.BadParameter(f"a rate is COUNT/SECONDS, such as 100/60; got {text!r}") from None


def _print_note(options: ClusterOptions, note: str) -> None:
    if note and not options.json:
        tell(note)


def _change_jobs(
    options: ClusterOptions,
    jobs: list[Job],
    change: Callable[[Job], bool],
    done: str,
    *,
    note: str = "",
    **more: object,
) -> None:
    changed = {job: change(job) for job in jobs}
    ids = [job.id for job in jobs if changed[job]]
    options.report({done: ids, **more}, f"{done} {counted(len(ids), 'job')}")
    _print_note(options, note if ids else "")
    for job in jobs:
        if not changed[job]:
            tell(f"job {job.id!r} was not {done}: it is {job.status}")
    if len(ids) < len(jobs):
        raise typer.Exit(1)


app.command()(add)
app.command()(work)
app.command()(metrics)


def _require_in_use(queue: Queue) -> None:
    # Not by `queues()`: a role may have the right to this queue alone.
    if not list(queue.jobs(limit=1)) and not queue.stats().workers and queue.limits() == QueueLimits():
        raise NotFoundError(f"there is no queue {queue.name!r}; `raftstate queue list` shows the names")


def _require_job(queue: Queue, id: str) -> Job:
    job = queue.job(id)
    if job is None:
        raise NotFoundError(f"queue {queue.name!r} has no job {id!r}; `raftstate queue show` lists the jobs")
    return job


def _fields(job: Job) -> dict[str, Any]:
    fields: dict[str, Any] = plain(
        {name: getattr(job, name) for name in (*_FIELDS, "error", *_TIMES, *_LINKS)}
    )
    line = line_of(job._async)
    fields["overlap"] = job.overlap if job.cron else None
    return fields | {"held": line.held, "warning": line.warning}
