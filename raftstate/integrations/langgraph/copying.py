"""Copies threads between LangGraph's savers: from SqliteSaver or PostgresSaver to a RaftSaver, and back."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple
from uuid import uuid4

from langgraph.checkpoint.base import ERROR, INTERRUPT, BaseCheckpointSaver
from langgraph.checkpoint.serde import types
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.serde.types import RESUME
from xxhash import xxh3_64_intdigest

from raftstate._util.private_names import require
from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.integrations.langgraph.rows import CHECKPOINT, checkpoint_of, namespace_of, span
from raftstate.integrations.langgraph.saver import RaftSaver
from raftstate.integrations.langgraph.task_writes import NO_TASK
from raftstate.integrations.langgraph.transcripts import TRANSCRIPTS

_Writes = dict[tuple[str, str], list[Any]]
"""What tasks wrote after a checkpoint, by task and channel."""
_PROGRESS_S = 5
"""Time between two calls of `progress`."""
_COMPARE_SERDE = JsonPlusSerializer(pickle_fallback=True)
"""Serializes values only to compare them, and loads nothing that it has pickled. The savers' own serializers
can't be used: encrypted values have other bytes each time.
"""


def print_progress(done: int, found: int) -> None:
    """Print the progress of a copy to stderr."""
    sys.stderr.write(f"{done:,} of {found:,} checkpoints copied\n")


def copy_threads(
    source: Any, target: Any, *, progress: Callable[[int, int], object] | None = print_progress
) -> int:
    """Copy all threads with their history, and return how many there were.

    You can repeat this: a thread then gets only what is missing. Don't run graphs on the threads meanwhile.
    Only a `RaftSaver` can replace what tasks wrote after a checkpoint. So if those writes have changed, and
    the target is another saver, the thread is deleted there, and copied again.

    If the old agents keep running, copy again: threads get their new checkpoints, and threads that you
    deleted from the target come back. For a thread that has advanced in both savers, call
    `target.delete_thread` and copy again to take the source's version.

    Args:
        source: a LangGraph saver with sync calls, such as `RaftSaver`, SqliteSaver and PostgresSaver. These
            also read what their async savers have stored.
        target: another one.
        progress: called every 5 seconds with the number of checkpoints that are copied, and of those found so
            far. None: nothing is called or printed.

    Raises:
        ConflictError: some threads can't be copied: graphs have gone on with them in both savers, or the
            target can't store them, for example because they are too large. The message names them. All
            others are copied.
    """
    threads: dict[Any, list[_Checkpoint]] = {}
    done = 0
    found = 0
    reported_at = time.monotonic()

    def report_progress() -> None:
        nonlocal reported_at
        if progress is not None and time.monotonic() - reported_at >= _PROGRESS_S:
            progress(done, found)
            reported_at = time.monotonic()

    for each in source.list(None):
        checkpoint = _without_content(each)
        threads.setdefault(checkpoint.thread, []).append(checkpoint)
        found += 1
        report_progress()
    refused: list[str] = []
    for thread, checkpoints in threads.items():
        try:
            changed, new = _plan_copy(checkpoints, source, target)
            for checkpoint in changed:
                _copy_writes_again(checkpoint, source, target)
            done += len(checkpoints) - len(new)
            report_progress()
            for checkpoint in new:
                _copy(checkpoint, source, target)
                done += 1
                report_progress()
        except (ConflictError, InvalidArgumentError) as error:
            refused.append(f"{thread!r}: {error}")
    if refused:
        count = f"{len(refused):,} of {len(threads):,} threads were not copied, or not completely:"
        raise ConflictError("\n".join((count, *refused)))
    return len(threads)


class _Checkpoint(NamedTuple):
    """A checkpoint of the source, without its content: all states of a long thread may not fit into memory.

    Attributes:
        thread: its thread.
        namespace: of its graph.
        id: of the checkpoint. Ids grow with time.
        parent: id of the one before it; None: it is the first.
        has_writes: whether tasks have written something after it.
    """

    thread: Any
    namespace: str
    id: str
    parent: str | None
    has_writes: bool

    @property
    def config(self) -> dict[str, Any]:
        names = {"thread_id": self.thread, "checkpoint_ns": self.namespace, "checkpoint_id": self.id}
        return {"configurable": names}


def _without_content(found: Any) -> _Checkpoint:
    names = found.config["configurable"]
    before = found.parent_config
    parent = None if before is None else before["configurable"]["checkpoint_id"]
    namespace = names.get("checkpoint_ns", "")
    return _Checkpoint(
        names["thread_id"], namespace, names["checkpoint_id"], parent, bool(found.pending_writes)
    )


def _plan_copy(
    checkpoints: list[_Checkpoint], source: Any, target: Any
) -> tuple[list[_Checkpoint], list[_Checkpoint]]:
    """Return two lists of checkpoints to copy: those whose writes have changed, and new ones, oldest first.

    Raises ConflictError if graphs have gone on with the thread in both savers.
    """
    thread = str(checkpoints[0].thread)
    in_target = _stored_ids(target, thread)
    copied = [each for each in checkpoints if (each.namespace, each.id) in in_target]
    # The oldest are copied first. So if an older one is not there, it was deleted from the target.
    oldest = min((each.id for each in copied), default="")
    newest = max((each.id for each in copied), default="")
    new = sorted((each for each in checkpoints if each.id > newest), key=lambda each: each.id)
    # Tasks write after a checkpoint until another one follows it.
    forked = {(each.namespace, each.parent) for each in new}
    followed = {(each.namespace, each.parent) for each in copied} - forked
    last = [each for each in copied if each.has_writes and (each.namespace, each.id) not in followed]
    written = [[_pending_writes(saver.get_tuple(each.config)) for saver in (source, target)] for each in last]
    changed = [each for each, (old, copy) in zip(last, written, strict=True) if _has_more(old, copy)]
    if not changed and not new:
        return [], []
    if len(in_target) > len(copied) or any(_has_more(copy, old) for old, copy in written):
        raise ConflictError(
            "graphs have gone on with this thread in both savers, so it was left as it is. If you want what"
            f" the source has, call target.delete_thread({thread!r}), and copy again"
        )
    if changed and not isinstance(target, RaftSaver):  # it can't replace what tasks wrote
        target.delete_thread(thread)
        return [], sorted((each for each in checkpoints if each.id >= oldest), key=lambda each: each.id)
    return changed, new


def _stored_ids(saver: Any, thread: str) -> set[tuple[str, str]]:
    """Return namespace and id of each checkpoint of a thread."""
    if isinstance(saver, RaftSaver):  # both are in the keys
        rows = saver.client.scan(*span(namespace_of(thread, "").thread, CHECKPOINT), keys_only=True)
        return {(namespace.name, checkpoint_id) for namespace, checkpoint_id in map(checkpoint_of, rows)}
    found = map(_without_content, saver.list({"configurable": {"thread_id": thread}}))
    return {(each.namespace, each.id) for each in found}


def _has_more(written: _Writes, other: _Writes) -> bool:
    """Return whether tasks wrote something after a checkpoint that the other saver does not have.

    A task that runs again may interrupt or fail with another text, which doesn't count. Neither do changed
    writes from outside of tasks: they hold only the last answer, and the answered task keeps all answers.
    """
    return any(
        (task, channel) not in other
        or (
            channel not in (ERROR, INTERRUPT)
            and task != NO_TASK
            and other[task, channel][: len(values)] != values
        )
        for (task, channel), values in written.items()
    )


def _pending_writes(found: Any) -> _Writes:
    """Return what tasks wrote after a checkpoint. `found`: None if it was deleted."""
    written: _Writes = {}
    if found is None:
        return written
    for task, channel, value in found.pending_writes or ():
        # A task has one list of all answers to its questions, which grows.
        values = value if channel == RESUME and isinstance(value, list) else [value]
        written.setdefault((task, channel), []).extend(map(_COMPARE_SERDE.dumps_typed, values))
    return written


def _copy(checkpoint: _Checkpoint, source: Any, target: Any) -> None:
    """Copy a checkpoint, and what tasks wrote after it."""
    found = source.get_tuple(checkpoint.config)
    if found is None:  # it was deleted just now
        return
    names = {"thread_id": checkpoint.thread, "checkpoint_ns": checkpoint.namespace}
    if checkpoint.parent is not None:
        names["checkpoint_id"] = checkpoint.parent
    parent = {"configurable": names}
    values = found.checkpoint["channel_values"]
    transcripts = _copy_transcripts(found, source, target, parent)
    content = {**found.checkpoint, "channel_values": values | transcripts}
    if not isinstance(target, RaftSaver):
        content |= _versions_as_text(content, None if checkpoint.parent is None else target.get_tuple(parent))
    target.put(parent, content, found.metadata, content["channel_versions"])
    _copy_writes(found, target)


def _versions_as_text(checkpoint: Any, before: Any) -> dict[str, Any]:
    """Return the versions of a checkpoint's channels as other savers have them: as text.

    A thread in a RaftSaver may have numbers instead. Forks can have other values with the same
    number, and PostgresSaver stores one value for each version. So a new version gets digits of its own.

    Args:
        checkpoint: the checkpoint.
        before: the copy of the one before it, or None.
    """
    versions = checkpoint["channel_versions"]
    seen = checkpoint["versions_seen"]
    if all(isinstance(version, str) for version in versions.values()):
        return {}
    known: dict[int, str] = {}
    if before is not None:
        for each in (before.checkpoint["channel_versions"], *before.checkpoint["versions_seen"].values()):
            known |= {int(version.partition(".")[0]): version for version in each.values()}
    digits = f"0.{xxh3_64_intdigest(checkpoint['id'].encode()):020}"

    def as_text(numbers: dict[str, int]) -> dict[str, str]:
        return {name: known.get(number, f"{number:032}.{digits}") for name, number in numbers.items()}

    return {
        "channel_versions": as_text(versions),
        "versions_seen": {node: as_text(numbers) for node, numbers in seen.items()},
    }


def _copy_writes_again(checkpoint: _Checkpoint, source: Any, target: RaftSaver) -> None:
    """Replace the target's writes after a checkpoint with those of the source."""
    found = source.get_tuple(checkpoint.config)
    if found is not None:
        start, end = namespace_of(checkpoint.thread, checkpoint.namespace).writes_span(checkpoint.id)
        target.client.delete(start, range_end=end)
        _copy_writes(found, target)


def _copy_writes(found: Any, target: Any) -> None:
    by_task: dict[str, list[tuple[str, Any]]] = {}
    for task, channel, value in found.pending_writes or ():
        by_task.setdefault(task, []).append((channel, value))
    for number, (task, writes) in enumerate(by_task.items()):
        target.put_writes(found.config, writes, task, f"{number:06}")  # a path that keeps their order


def _copy_transcripts(found: Any, source: Any, target: Any, parent: dict[str, Any]) -> dict[str, Any]:
    """Return the values that store a checkpoint's transcript channels in the target.

    The source only has each checkpoint's messages. So a copy appends to its parent's transcript, or forks.
    """
    values = found.checkpoint["channel_values"]
    pointers = {name: value for name, value in values.items() if _is_pointer(value)}
    if not pointers:
        return {}
    if type(target).get_transcript is BaseCheckpointSaver.get_transcript:
        raise InvalidArgumentError(
            f"{type(target).__name__} can't store a TranscriptChannel, and the thread has one", field="target"
        )
    before = target.get_tuple(parent) if "checkpoint_id" in parent["configurable"] else None
    made: dict[str, Any] = {}
    for name, pointer in pointers.items():
        entries = source.get_transcript(config=found.config, ref=pointer).entries
        old = None if before is None else before.checkpoint["channel_values"].get(name)
        known = target.get_transcript(config=parent, ref=old) if _is_pointer(old) else None
        made[name] = _transcript_write(entries, known, target.serde)
    return made


def _is_pointer(value: Any) -> bool:
    return require(TRANSCRIPTS) and isinstance(value, types._TranscriptRef)


def _transcript_write(entries: list[Any], known: Any, serde: Any) -> Any:
    """Return LangGraph's write that stores these messages. `known`: the parent's transcript, if any."""
    count = len(entries)
    if known is None:
        return types._TranscriptWrite(str(uuid4()), 0, count, entries)
    shared = 0
    for new, old in zip(entries, known.entries, strict=False):
        if new.message_id != old.message_id or serde.dumps_typed(new.value) != serde.dumps_typed(old.value):
            break
        shared += 1
    added = entries[shared:]
    if shared == len(known.entries) and not (added and known.has_later_entries):
        return types._TranscriptWrite(known.transcript_id, shared, count, added)
    return types._TranscriptWrite(str(uuid4()), shared, count, added, known.transcript_id, shared)
