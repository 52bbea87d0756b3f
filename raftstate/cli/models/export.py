"""export and import: the objects of all models, as JSON Lines."""

from __future__ import annotations

import gc
import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import click

from raftstate._util.fsync import sync_file, sync_folder
from raftstate._util.text import as_line, without_controls
from raftstate.admin.export import transfer
from raftstate.admin.export.agents import AgentLine
from raftstate.admin.export.conversations import ConversationLine
from raftstate.admin.export.depth import deep_stack
from raftstate.admin.export.file import ExportedObject
from raftstate.admin.export.files import FileLine
from raftstate.admin.export.jobs import JobLine, QueueLine
from raftstate.admin.export.keys import KeyLine
from raftstate.admin.export.left_out import left_out
from raftstate.admin.export.lines import LeftOut, ObjectLine, Wanted, text_of
from raftstate.admin.export.memories import MemoriesLine
from raftstate.admin.export.sessions import SessionLine
from raftstate.admin.export.workflows import DeletedWorkflowLine, WorkflowLine
from raftstate.admin.looking import require_store
from raftstate.admin.loss import check_for_loss
from raftstate.cli._shared.common import (
    ProgressPrinter,
    interrupted_once,
    new_table,
    print_json,
    write_out,
)
from raftstate.cli._shared.loading import loading_modules
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.periods import SinceOption, period_of
from raftstate.cli._shared.private import make_stdout_private
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client
from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    RaftstateError,
)
from raftstate.integrations._shared.chats.claude_lines import ClaudeTranscriptLine
from raftstate.integrations._shared.chats.openai_lines import OpenAISessionLine
from raftstate.integrations._shared.chats.pydantic_lines import PydanticConversationLine
from raftstate.integrations.langgraph.export import ThreadLine
from raftstate.integrations.langgraph.export_items import ItemLine
from raftstate.models.codec.nesting import LEVELS_MAX

MODELS: dict[str, tuple[type[ObjectLine], ...]] = {
    "conversations": (ConversationLine,),
    "threads": (ThreadLine,),
    "items": (ItemLine,),
    "chats": (OpenAISessionLine, ClaudeTranscriptLine, PydanticConversationLine),
    "memories": (MemoriesLine,),
    "agents": (AgentLine,),
    "workflows": (WorkflowLine, DeletedWorkflowLine),
    "files": (FileLine,),
    "sessions": (SessionLine,),
    "keys": (KeyLine,),
    "jobs": (QueueLine, JobLine),  # last, so that a worker finds what they need
}
KINDS = tuple(kind for kinds in MODELS.values() for kind in kinds)
Model = StrEnum("Model", list(MODELS))  # type: ignore[misc]

_OUTCOMES = "imported", "replaced", "present", "expired"
_OBJECTS_PER_COLLECTION = 100_000


def export(
    options: ClusterOptions,
    file: Annotated[str, Argument(metavar="FILE")],
    owner: str | None = None,
    model: list[Model] | None = None,
    name: str | None = None,
    job: Annotated[str | None, Option(metavar="ID")] = None,
    ended: bool = False,
    since: SinceOption = None,
    overwrite: bool = False,
    skip_damaged: bool = False,
    chats: Annotated[bool | None, Option("--chats/--no-chats")] = None,
) -> None:
    """Write jobs, workflows, conversations and other data as JSON Lines that people can read and edit.

    The file shows the store at one moment. It is not encrypted, so it is created readable only by you. Data
    that can't be exported is named on stderr.

    The models are conversations, threads and items of LangGraph, chats of other frameworks, memories, agents,
    workflows, files, sessions, jobs, and keys of your own, except locks. Threads, items, chats and keys
    have owners only in an encrypted store. With --json, `left_out` names what was not exported; the exit code
    stays 0.

    Each object has a line, and its parts follow. A conversation has `message` lines, an owner's memories
    `memory` and `learned`, an agent `transition`, and a file `content`. A workflow has `checkpoint`, `step`,
    `attempt`, `followed error`, `event` and `run`. A `deleted workflow` gives the next one of its name new
    idempotency keys. A thread has `thread value`, `thread transcript`, `thread checkpoint` and `thread task`.
    A `queue` line has the limits, and a job has `log`, and `job row` for its steps, waits, messages and
    children. A `key` with a lease or a TTL has `expires_at`.

    A chat is an `openai session` with `openai item` lines, a `claude transcript` with `claude entry`, or a
    `pydantic-ai conversation` with `pydantic-ai entry`. The first two store only the hash of a long name,
    which appears as `$hash:` and hex digits. Forks of Pydantic AI share entries, so edit one in all of them.

    Values that JSON lacks are objects with one key: `{"$bytes": "AP8="}`,
    `{"$datetime": "2026-05-01T12:30:00+00:00"}`, `{"$uuid": "..."}`, and `{"$float": "inf"}` for infinity or
    nan. A dict whose keys are not all text is `{"$dict": [[1, "one"]]}`.

    Args:
        file: Where to write; -: to stdout.
        owner: Only this person's objects.
        model: Only this model. Can be repeated.
        name: With one --model: only the object of this name. For jobs that is the queue, for memories the
            owner, and for the items of LangGraph's store a namespace, such as users.ann.
        job: Only the job with this id.
        ended: Only jobs that are done, dead or cancelled.
        since: With --ended: only jobs that ended from then on. Give a time such as 2026-01-12T09:30 (UTC,
            unless it names a zone), or an age such as 90m or 7d.
        overwrite: Replace the file if it exists.
        skip_damaged: Leave out damaged objects, and name them on stderr, and with --json in `damaged`. This
            first reads the whole store, so it needs the right to read all keys, and may name objects that you
            have not asked for. The exit code stays 0. Without this option, the export stops at the first
            damaged object.
        chats: Whether to add the chats of OpenAI's agents, Claude's agent SDK and Pydantic AI. By default,
            an export of all models has them.
    """
    wanted = Wanted(owner, name, job, ended, period_of(since, None).since)
    kinds = _kinds_of([*map(str, model or ())], wanted, chats)
    counts = Counter[str]()
    progress = ProgressPrinter()
    omitted: set[str] = set()
    damaged: list[str] = []

    async def run(write: Callable[[bytes], object]) -> None:
        where = "its first object"
        try:
            await check_for_loss(client._async)
        except DataLossError:
            with _adding_to_errors("This damage can't be skipped"):
                raise
        try:
            async for line in transfer.export(
                client._async, kinds, wanted, damaged if skip_damaged else None
            ):
                if isinstance(line, LeftOut):
                    omitted.add(line.what)
                    continue
                if isinstance(line, ObjectLine):
                    counts[line.kind()] += 1
                    where = f"{line.label}, or at the object after it"
                write(f"{without_controls(text_of(line))}\n".encode())
                progress(f"exported {counts.total():,} objects")
        except DataLossError:  # not every message names its object
            advice = (
                "This damage can't be skipped" if skip_damaged else "--skip-damaged exports what is whole"
            )
            with _adding_to_errors(f"The export stopped at {where}. {advice}"):
                raise
        except RecursionError:
            raise FailedPreconditionError(
                f"the export stopped at {where}: a value is nested too deeply for this Python; use 3.11 or"
                " 3.14, or leave the object out with --model or --name"
            ) from None
        if not (counts or damaged or omitted) and (name or job) is not None:
            raise NotFoundError(f"nothing was exported: there is no {job or name!r:.80}")
        if {*kinds, *MODELS["chats"]} == {*KINDS}:
            omitted.update(await left_out(client._async, wanted, has_chats=len(kinds) == len(KINDS)))

    require_store(options.url)
    with interrupted_once(), deep_stack(), _output(file, overwrite) as write, options.reader() as client:
        client._run(run(write))
    summary = ", ".join(f"{kind}: {count:,}" for kind, count in counts.items()) or "nothing"
    if file == "-":
        click.echo(f"exported {summary}", err=True)
    else:
        fields = {"file": file, "exported": counts, "left_out": sorted(omitted)}
        if skip_damaged:
            fields["damaged"] = damaged
        options.report(fields, f"exported to {file}: {summary}")
    if omitted:
        click.echo(as_line(f"Left out: {'; '.join(sorted(omitted))}."), err=True)
    for each in damaged:
        click.echo(f"Damaged, and left out: {as_line(each)}", err=True)


def _kinds_of(models: list[str], wanted: Wanted, chats: bool | None) -> list[type[ObjectLine]]:
    if wanted.since is not None and not wanted.ended:
        raise InvalidArgumentError("--since needs --ended", field="since")
    if wanted.ended or wanted.job is not None:
        if {*models} - {"jobs"}:
            raise InvalidArgumentError("--ended and --job are for jobs; leave out --model", field="model")
        models = ["jobs"]
    if wanted.name is not None and len({*models}) != 1:
        raise InvalidArgumentError(f"--name needs one --model: {', '.join(MODELS)}", field="name")
    if chats is None:
        chats = "chats" in models or not models
    chosen = {*(models or MODELS)} - {"chats"} | ({"chats"} if chats else set())
    return [kind for name, kinds in MODELS.items() if name in chosen for kind in kinds]


def _loaded_client(options: ClusterOptions) -> Client:
    with loading_modules():  # for a folder, those of a whole node
        return options.client()


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Collect garbage less often. Each collection looks at a whole batch of lines, and frees next to none."""
    thresholds = gc.get_threshold()
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@contextmanager
def _output(file: str, overwrite: bool) -> Iterator[Callable[[bytes], object]]:
    """Yield a function that writes to a file. The file appears only when it is complete and on disk."""
    if file == "-":
        make_stdout_private()
        yield write_out
        return
    path = Path(file).resolve()
    if path.exists() and not (overwrite and path.is_file()):
        advice = (
            "give --overwrite, or another name" if path.is_file() else "give a file's name, or - for stdout"
        )
        raise FailedPreconditionError(f"{file} exists; {advice}")
    with _file_errors(f"write {file}"):
        descriptor, draft = tempfile.mkstemp(".part", f"{path.name}.", path.parent)  # for its owner alone
        try:
            with open(descriptor, "wb") as out:
                yield out.write
                out.flush()
                sync_file(descriptor)
            os.replace(draft, path)
            sync_folder(path.parent)
        finally:
            Path(draft).unlink(missing_ok=True)


def import_(
    options: ClusterOptions,
    file: Annotated[str, Argument(metavar="FILE")],
    replace: bool = False,
    renew: bool = False,
    check: bool = False,
    log: bool = False,
    max_levels: Annotated[int, Option(min=LEVELS_MAX)] = LEVELS_MAX,
) -> None:
    """Load a file that `export` has written into the store. You may edit the file first.

    It first checks the whole file, and stores nothing if a line is bad. If it is interrupted, run it again.

    The file may be UTF-8 or UTF-16, with a byte order mark and Windows' line ends. A line holds at most 8 MiB
    of data. For a checkpoint, step, memory, session or part of a thread, the limit is 64 MiB if the line
    begins with its "type". The import's memory grows with the longest line, the largest job and the number of
    objects. The check doesn't know an etcd's limit for a value.

    Without --replace, an owner only gets the memories that they lack. --replace refuses an object that
    belongs to another owner, and a workflow that is claimed.

    An object counts as expired until its last line is stored, so `upkeep` deletes one that is only half
    imported. An unfinished job in a group stays visible while it is replaced, and blocks its group until its
    import is complete.

    Args:
        file: The file; -: read stdin.
        replace: Replace the objects that exist. Without this, they stay as they are.
        renew: Also import the objects that have expired since the export, and restart their `keep` time.
            Without this, they are left out. Expired sessions and keys are always left out.
        check: Only check the file.
        log: Print one line of JSON for each object, with its outcome: imported, replaced, present or expired.
        max_levels: Accept values that are nested this deeply. Raise it only for the data of a program that
            raises Python's recursion limit, since no other can read them.
    """
    counts: dict[str, Counter[str]] = {}
    progress = ProgressPrinter()

    def report(entry: ExportedObject, outcome: str) -> None:
        obj = entry.obj
        counts.setdefault(obj.kind(), Counter())[outcome] += 1
        progress(f"{'checked' if outcome == 'checked' else 'imported'} up to line {entry.number:,}")
        if log and outcome != "checked":
            print_json({"line": entry.number, "type": obj.kind(), "name": obj.identity, "outcome": outcome})

    with (
        interrupted_once(),
        deep_stack(max_levels),
        _rare_collections(),
        _input(file) as path,
        _loaded_client(options) as client,
    ):
        work = transfer.Import(client._async, path, KINDS, replaces=replace, renews=renew)
        with _adding_to_errors("Nothing was imported"):
            kept = client._run(work.check(lambda entry: report(entry, "checked")))
        if not check:
            with _adding_to_errors("The import is not complete; run it again"):
                client._run(work.write(report, kept))
    outcomes = ("checked",) if check else _OUTCOMES
    table = new_table("type", *outcomes, right=outcomes)
    for kind, count in counts.items():
        table.add_row(kind, *(f"{count[each]:,}" for each in outcomes))
    if not log or check:
        fields = {kind: {each: count[each] for each in outcomes} for kind, count in counts.items()}
        options.report(fields, table if counts else f"{file} has nothing to import")
    if any(count["present"] for count in counts.values()) and not replace:
        click.echo("What is present was not changed; --replace replaces it.", err=True)
    if any(count["expired"] for count in counts.values()) and not renew:
        click.echo(
            "What has expired was left out; --renew brings it back, except sessions and keys.", err=True
        )


@contextmanager
def _input(file: str) -> Iterator[Path]:
    """Yield a file that can be read twice. A pipe is copied first."""
    with _file_errors(f"read {file}"), ExitStack() as opened:
        if file != "-" and Path(file).is_file():
            yield Path(file)
            return
        source = sys.stdin.buffer if file == "-" else opened.enter_context(open(file, "rb"))
        path = Path(opened.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-import-")), "lines")
        with path.open("wb") as copy:
            shutil.copyfileobj(source, copy)
        yield path


@contextmanager
def _file_errors(doing: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if isinstance(error, RaftstateError | BrokenPipeError):
            raise
        raise FailedPreconditionError(f"can't {doing}: {error.strerror or error}") from error


@contextmanager
def _adding_to_errors(sentence: str) -> Iterator[None]:
    try:
        yield
    except RaftstateError as error:
        error.message = f"{error.message.removesuffix('.')}\n{sentence}."
        raise
