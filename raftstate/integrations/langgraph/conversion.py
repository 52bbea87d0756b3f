"""Converts between the checkpoints and writes of LangGraph and the forms that `threads` stores.

`serde` is always the saver's serializer, which the program may have chosen.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from uuid import uuid4

from langgraph.checkpoint.base import WRITES_IDX_MAP, CheckpointTuple, get_checkpoint_metadata
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

from raftstate.errors import ConflictError
from raftstate.integrations.langgraph.configs import (
    WORKER,
    Config,
    config_of,
    is_replay,
    is_run,
    namespace_in,
    owner_of,
    within_of,
    worker_of,
)
from raftstate.integrations.langgraph.deltas import has_deltas
from raftstate.integrations.langgraph.queued import Queued
from raftstate.integrations.langgraph.rows import (
    CheckpointEntry,
    Content,
    Namespace,
    TaskWrites,
    Write,
    pack_time,
    unpack_time,
)
from raftstate.integrations.langgraph.task_writes import Written
from raftstate.integrations.langgraph.threads import Draft
from raftstate.integrations.langgraph.transcripts import additions_of, pointers_of
from raftstate.integrations.langgraph.turns import Worker
from raftstate.integrations.langgraph.values import (
    pack_channels,
    pack_leaf,
    pack_tree,
    plain_name,
    unpack_tree,
)


def to_draft(
    serde: Any, config: Config, checkpoint: Any, metadata: Any, new_versions: Any
) -> tuple[Namespace, Draft]:
    """Serialize the arguments of a saver's `put`. Return the checkpoint's namespace, and the checkpoint."""
    namespace = namespace_in(config)
    names = config["configurable"]
    parent = names.get("checkpoint_id") or None
    worker = worker_of(names)
    heads: tuple[str | None, ...] = (parent,)
    if worker.newest != worker.first:
        heads += (worker.newest,)
    # Tools that copy threads name the namespace of each checkpoint.
    if not is_run(config) or (parent is None and is_replay(config)):
        heads = ()
    additions = additions_of(checkpoint["channel_values"], new_versions, serde)
    pointers = {each.channel: each.pointer for each in additions}
    values = {
        channel: value for channel, value in checkpoint["channel_values"].items() if channel not in pointers
    }
    metadata = get_checkpoint_metadata(config, metadata)
    frame = {key: value for key, value in checkpoint.items() if key not in ("id", "channel_values")}
    frame["ts"] = pack_time(checkpoint["id"], frame.get("ts"))
    content = Content(
        pack_leaf(frame, serde),
        pack_leaf(metadata, serde),
        pack_channels(values, serde, whole=_is_encrypted(serde)),
        pointers,
    )
    run = metadata.get("run_id")
    run = None if run is None else str(run)
    is_queued = is_run(config) and metadata.get("source") in ("input", "loop", "fork")
    return namespace, Draft(
        checkpoint["id"],
        parent,
        heads,
        within_of(names),
        run,
        worker,
        has_deltas(parent, metadata, values),
        content,
        additions,
        owner_of(names),
        Queued(checkpoint, metadata, new_versions, serde) if is_queued else None,
    )


def check_same(serde: Any, draft: Draft, stored: CheckpointEntry | None) -> None:
    """Raise ConflictError unless the checkpoint stored under the draft's id is the same one."""
    if stored is None:
        return
    # Equal values may have different bytes: sets, and everything encrypted.
    new = draft.content
    old = stored.content
    values = new.values
    if draft.queued is not None and isinstance(old.values, dict):
        values = values | {each: old.values[each] for each in draft.queued.channels & old.values.keys()}
    pairs = [(new.checkpoint, old.checkpoint), (new.metadata, old.metadata), (values, old.values)]
    if any(a != b and unpack_tree(a, serde) != unpack_tree(b, serde) for a, b in pairs):
        raise ConflictError(
            f"checkpoint {draft.id} of thread {stored.namespace.thread!r} is stored already, with another"
            " content or metadata; give the new one an id of its own"
        )


def to_written(
    serde: Any, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
) -> Written:
    """Serialize the arguments of a saver's `put_writes`."""
    # Encrypted values have different bytes each time, so cutting them into chunks saves nothing.
    pack = pack_leaf if _is_encrypted(serde) else pack_tree
    packed = tuple(
        Write(WRITES_IDX_MAP.get(channel, index), plain_name(channel), pack(value, serde))
        for index, (channel, value) in enumerate(writes)
    )
    namespace = namespace_in(config)
    names = config["configurable"]
    new = TaskWrites(task_path, packed)
    worker = worker_of(names) if is_run(config) else None
    return Written(namespace, names["checkpoint_id"], within_of(names), task_id, new, worker, owner_of(names))


def _is_encrypted(serde: Any) -> bool:
    # `isinstance` would take longer than packing, because the class is a protocol.
    return EncryptedSerializer in type(serde).__mro__


def to_tuple(serde: Any, entry: CheckpointEntry, *, begins: bool = False) -> Any:
    """Return a stored checkpoint as LangGraph's `CheckpointTuple`. `begins`: a run starts from the result."""
    config = config_of(entry.namespace, entry.id)
    content = entry.content
    frame, metadata, values = (
        unpack_tree(tree, serde) for tree in (content.checkpoint, content.metadata, content.values)
    )
    if begins:
        newest = entry.head or entry.id
        uses_deltas = has_deltas(entry.parent, metadata, values)
        config["configurable"][WORKER] = Worker(uuid4().hex, entry.id, newest, entry.turn, uses_deltas)
    frame |= {"id": entry.id, "ts": unpack_time(entry.id, frame["ts"]), "channel_values": values}
    values |= pointers_of(content.transcripts)
    return CheckpointTuple(
        config=config,
        checkpoint=frame,
        metadata=metadata,
        parent_config=None if entry.parent is None else config_of(entry.namespace, entry.parent),
        pending_writes=[
            (task, write.channel, unpack_tree(write.value, serde)) for task, _, write in entry.writes
        ],
    )
