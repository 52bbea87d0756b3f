"""watch: prints changes as they happen."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Annotated

from raftstate.cli._shared.common import (
    interrupted_once,
    pair_fields,
    printable,
    raw_argument,
    reader_has_gone,
    tell,
)
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Watch, WatchEvent
from raftstate.errors import DeadlineError

_POLL_S = 1.0
"""How often to check whether somebody still reads the output."""


def watch(
    options: ClusterOptions,
    prefix: str,
    exact: Annotated[bool, Option("--exact/--prefix")] = False,
    revision: Annotated[int | None, Option(min=1, show_default="new changes only")] = None,
    prev: bool = False,
    count: Annotated[int | None, Option(min=1, show_default="never")] = None,
) -> None:
    """Print each change to the keys with this PREFIX, once and in order, until SIGINT or SIGTERM.

    Each line has the revision, put or delete, key and value, separated by tabs. The watch continues when the
    leader or its node changes; --timeout only limits its start. With --count, exit code 130 means that it was
    interrupted before it had that many changes.

    Args:
        prefix: Watch all keys with this prefix; "" matches every key.
        exact: Watch only this key, or all keys with this prefix.
        revision: Begin with the changes of this revision.
        prev: Also show the value before each change.
        count: Stop after this many changes.
    """
    name = raw_argument(prefix)
    try:
        with interrupted_once(), ExitStack() as stack:
            if options.wait_for_store():
                revision = revision or 1  # all its changes are new
            client = stack.enter_context(options.reader())
            asked = client.watch(
                name if exact else None,
                prefix=None if exact else name,
                start_revision=revision,
                prev_kv=prev,
            )
            with asked as watching:
                tell("watching; interrupt to stop")
                for number, event in enumerate(_events(watching), 1):
                    options.report(_fields(event), _line(event, prev=prev))
                    if number == count:
                        return
    except KeyboardInterrupt:
        if count is not None:
            raise


def _events(watching: Watch) -> Iterator[WatchEvent]:
    while True:
        try:
            yield watching.next(timeout=_POLL_S)
        except DeadlineError:
            if reader_has_gone():
                raise BrokenPipeError from None


def _fields(event: WatchEvent) -> dict[str, object]:
    previous = {} if event.prev_kv is None else {"prev_kv": pair_fields(event.prev_kv)}
    pair = pair_fields(event.kv, with_value=event.kind == "put")
    return {"kind": event.kind, "revision": event.revision, **pair, **previous}


def _line(event: WatchEvent, *, prev: bool) -> str:
    parts = [str(event.revision), event.kind, printable(event.key)]
    if event.kind == "put":
        parts.append(printable(event.value))
    if prev:
        parts.append("was " + ("nothing" if event.prev_kv is None else printable(event.prev_kv.value)))
    return "\t".join(parts)
