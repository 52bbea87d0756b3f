"""queue held: lists the held jobs of a queue by their reasons, and answers all jobs of one reason."""

from __future__ import annotations

from typing import Annotated, Literal

import click

from raftstate._util.shell import command
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import print_json, print_lines
from raftstate.cli._shared.parameters import Argument
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import QueueArgument, require_in_use
from raftstate.cli.models.queue.changes import confirm
from raftstate.errors import NotFoundError
from raftstate.models.interface.jobs import answer_held, held_by_reason
from raftstate.models.queue.diagnosis.held import HeldGroup

_IDS_SHOWN = 5


def held(
    options: ClusterOptions,
    name: QueueArgument,
    reason: Annotated[str | None, Argument(show_default="all reasons")] = None,
    answer: Literal["true", "false"] | None = None,
    yes: bool = False,
) -> None:
    """List the jobs that are on hold, grouped by their reasons, or answer all jobs of one reason.

    With --json, one object per reason. A rollback of the deploy frees held jobs without an answer.

    Args:
        reason: Only the jobs that are held for this reason, as the list has it.
        answer: Let these jobs go on with the present code. Their question says what the answer means.
        yes: With --answer, don't ask on a terminal.
    """
    if answer is not None and reason is None:
        raise click.BadParameter("--answer needs a reason; the command lists them without it")
    with options.reader() if answer is None else options.client() as client:
        queue = client.queue(name)
        groups = [each for each in queue._run(held_by_reason(queue._async)) if reason in (None, each.reason)]
        if not groups:
            require_in_use(queue)
        if reason is not None and not groups:
            listing = command(f"queue held{options.url_option()}", name)
            raise NotFoundError(
                f"no job of queue {name!r} is held for {reason!r}; see the reasons: {listing}"
            )
        if answer is None:
            _list(options, name, groups)
            return
        [group] = groups
        value = answer == "true"
        if value not in group.answers:
            raise click.BadParameter("only `--answer true` lets these jobs go on; to refuse, roll back")
        question = f"Answer {answer} for {counted(len(group.jobs), 'job')}?"
        confirm(options, _describe(group), question, yes=yes)
        answered = queue._run(answer_held(queue._async, group, value))
    left_out = len(group.jobs) - len(answered)
    text = f"answered {counted(len(answered), 'job')}"
    text += f"; left out {left_out:,} that a worker or a person has taken meanwhile" * bool(left_out)
    options.report({"answered": answered, "left_out": left_out}, text)


def _list(options: ClusterOptions, name: str, groups: list[HeldGroup]) -> None:
    for group in groups:
        if options.json:
            fields = {"reason": group.reason, "question": group.question, "answers": group.answers}
            print_json(fields | {"ids": [job.id for job in group.jobs]})
            continue
        print_lines(*_describe(group))
        for answer in group.answers:
            words = f"queue held{options.url_option()} --answer {str(answer).lower()}"
            print_lines(f"  {'to answer':<11} {command(words, name, group.reason)}")
    if not groups and not options.json:
        print_lines(f"no job of queue {name!r} is held")


def _describe(group: HeldGroup) -> list[str]:
    ids = ", ".join(job.id[:80] for job in group.jobs[:_IDS_SHOWN])
    more = len(group.jobs) - _IDS_SHOWN
    return [
        f"{counted(len(group.jobs), 'job')} held for {group.reason!r}",
        f"  {'question':<11} {group.question}",
        f"  {'jobs':<11} {ids}" + f" and {more:,} more" * (more > 0),
    ]
