"""Reports what a command has done with some jobs, and asks before a change that can't be taken back."""

from __future__ import annotations

import sys

import click
from click.exceptions import Exit

from raftstate._util.text import as_line
from raftstate.cli._shared.common import (
    tell,
)
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.models import Job


def report_unchanged(jobs: list[Job], done: str) -> None:
    """Name the jobs whose status has kept a command from changing them. If there are any, exit with 1."""
    for job in jobs:
        tell(f"job {job.id!r} was not {done}: it is {job.status}")
    if jobs:
        raise Exit(1)


def confirm(options: ClusterOptions, plan: list[str], question: str, *, yes: bool) -> None:
    """Show a plan, and ask a person at a terminal. Exits with 1 unless they agree."""
    asks = not yes and sys.stdin.isatty()
    if asks or not options.json:
        click.echo("\n".join(map(as_line, plan)), err=options.json or (asks and not sys.stdout.isatty()))
    if asks and not click.confirm(question, err=True):
        tell("nothing was done")
        raise Exit(1)
