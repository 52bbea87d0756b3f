"""Shows threads of LangGraph to people: for the web UI, and for `raftstate thread`.

Nothing here imports LangGraph, or any class that a value names; see `plain`.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from itertools import groupby
from typing import Any, Literal

import msgspec

from raftstate._util.address import hide_secrets
from raftstate.errors import NotFoundError
from raftstate.integrations.langgraph.deltas import history
from raftstate.integrations.langgraph.plain import PlainSerializer
from raftstate.integrations.langgraph.reading import Reader, StoredWrites
from raftstate.integrations.langgraph.rows import CheckpointEntry, Namespace, namespace_of, unpack_time
from raftstate.integrations.langgraph.values import Tree, unpack_tree
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.models.maintenance.langgraph_expiry import HEAD, KIND, made_at

FROM_OUTSIDE = "(caller)"
"""Stands for the node of writes that no node has made, such as the answer to an interrupt."""
_PLAIN = PlainSerializer()
_MESSAGES = "messages"
_START = "__start__"
_SENDS = "__pregel_tasks"
_BRANCH = "branch:to:"
_ROLES = {"human": "user", "ai": "assistant"}
_REMOVE_ALL = "__remove_all__"
_NAMESPACES_MAX = 100

Stop = Literal["interrupted", "failed"]
ThreadStatus = Literal[Stop, "unfinished", "done"]


class ThreadMessage(msgspec.Struct, frozen=True):
    """A message. `role`: such as "user", "assistant" or "tool". `rest`: calls of tools, and other content."""

    role: str
    name: str | None
    text: str
    rest: Any


class NodeRun(msgspec.Struct, frozen=True):
    """What a node did after a checkpoint.

    `changes`: what it wrote, by channel; null: it has not finished. `interrupts`: the values of those that it
    raised. `error`: its last exception. A node that has run again may have all three.
    """

    node: str
    changes: dict[str, Any] | None
    interrupts: list[Any]
    error: str | None


class ThreadCheckpoint(msgspec.Struct, frozen=True):
    """A checkpoint. `step`: LangGraph's number of the step that led to it; -1: the input. `nodes`: those that
    ran after it.
    """

    id: str
    parent: str | None
    at: datetime | None
    step: int | None
    source: str | None
    nodes: list[NodeRun]


class ThreadState(msgspec.Struct, frozen=True):
    """A thread as of one checkpoint.

    `open`: the nodes that wait at an interrupt, or have failed. `next`: the nodes that run next. `values`:
    the state without its messages. `namespaces`: those of its subgraphs.
    """

    thread: str
    namespace: str
    checkpoint: ThreadCheckpoint
    status: ThreadStatus
    open: list[NodeRun]
    next: list[str]
    messages: list[ThreadMessage]
    values: dict[str, Any]
    namespaces: list[str]


async def state_of(store: Store, thread: str, namespace: str = "", checkpoint: str = "") -> ThreadState:
    """Return a thread as of a checkpoint; empty: the newest. Raises NotFoundError and DataLossError."""
    reader = Reader(store)
    ns = namespace_of(thread, namespace)
    entry = await reader.get(ns, checkpoint or None)
    if entry is None:
        raise _not_found(ns, checkpoint)
    values = await _channel_values(reader, entry)
    shown = _describe_checkpoint(entry)
    waiting = [each for each in shown.nodes if each.changes is None and (each.interrupts or each.error)]
    following = _next_nodes(values)
    status: ThreadStatus = _stop_reason(entry.writes) or ("unfinished" if following else "done")
    messages = values.pop(_MESSAGES) if isinstance(values.get(_MESSAGES), list) else []
    return ThreadState(
        *(thread, namespace, shown, status, waiting, following),
        messages=[*map(message_of, messages)],
        values={name: value for name, value in values.items() if _is_state(name)},
        namespaces=await _namespaces(store, thread),
    )


async def checkpoints_of(
    store: Store, thread: str, namespace: str = "", before: str = "", limit: int = 20
) -> list[ThreadCheckpoint]:
    """Return the checkpoints of a thread from before one of them, the newest first. Raises DataLossError."""
    ns = namespace_of(thread, namespace)
    return [*map(_describe_checkpoint, await Reader(store).checkpoints(*ns, before or None, limit, None))]


async def stop_at(store: Store, namespace: Namespace, checkpoint: str) -> Stop | None:
    """Return whether a node has failed or was interrupted after a checkpoint. This takes one read."""
    return _stop_reason((await Reader(store).writes(namespace, [checkpoint]))[checkpoint])


def _stop_reason(written: StoredWrites) -> Stop | None:
    finished = {task for task, _, write in written if write.number >= 0}
    channels = {write.channel for task, _, write in written if task not in finished}
    if "__error__" in channels:
        return "failed"
    return "interrupted" if "__interrupt__" in channels else None


def _not_found(namespace: Namespace, checkpoint: str) -> NotFoundError:
    if checkpoint:
        return NotFoundError(
            f"thread {namespace.thread!r:.80} has no checkpoint {checkpoint!r:.80}", field="checkpoint"
        )
    within = f" with a namespace {namespace.name!r:.80}" if namespace.name else ""
    return NotFoundError(f"there is no thread {namespace.thread!r:.80}{within}", field="id")


def _plain(tree: Tree) -> Any:
    return unpack_tree(tree, _PLAIN)


def _plain_dict(tree: Tree) -> dict[str, Any]:
    """Return a dict. If the program has encrypted it, only a text can be shown."""
    value = _plain(tree)
    return value if isinstance(value, dict) else {"all": value}


def _is_state(channel: str) -> bool:
    """Return whether a channel belongs to the graph's state, and not to LangGraph's own wiring."""
    return not channel.startswith(("__", "branch:", "join:", "start:"))


def _describe_checkpoint(entry: CheckpointEntry) -> ThreadCheckpoint:
    metadata = _plain_dict(entry.content.metadata)
    values = entry.content.values
    sends = _plain(values.get(_SENDS, [])) if isinstance(values, dict) else []
    nodes = []
    for (_, path), written in groupby(entry.writes, lambda each: each[:2]):
        writes = [(write.number, write.channel, _plain(write.value)) for _, _, write in written]
        nodes.append(_node_run(_node_of(path, sends), writes))
    step = metadata.get("step")
    source = metadata.get("source")
    return ThreadCheckpoint(
        *(entry.id, entry.parent, _time_of(entry)),
        step=step if isinstance(step, int) else None,
        source=source if isinstance(source, str) else None,
        nodes=nodes,
    )


def _time_of(entry: CheckpointEntry) -> datetime | None:
    with suppress(ValueError, TypeError, OverflowError):
        return datetime.fromisoformat(unpack_time(entry.id, _plain_dict(entry.content.checkpoint).get("ts")))
    return made_at(entry.id)


def _node_of(path: str, sends: Any) -> str:
    """Return the node of a task. Its path names that, or the number of the `Send` that made the task."""
    kind, _, rest = path.partition(", ")
    if kind.endswith("__pregel_push"):
        with suppress(ValueError, LookupError, TypeError):
            return str(sends[int(rest.partition(", ")[0])][0])
        return "task"
    return rest or FROM_OUTSIDE


def _node_run(node: str, writes: list[tuple[int, str, Any]]) -> NodeRun:
    """Describe a task from its writes. LangGraph gives negative numbers to writes that aren't results."""
    special = {channel: value for number, channel, value in writes if number < 0}
    changes: dict[str, Any] | None = {} if len(special) < len(writes) else None
    for number, channel, value in writes:
        if changes is not None and number >= 0 and (_is_state(channel) or channel == "__return__"):
            changes[channel] = _as_list(changes[channel]) + _as_list(value) if channel in changes else value
    if node == FROM_OUTSIDE and "__resume__" in special:
        changes = (changes or {}) | {"resume": special["__resume__"]}
    raised = _as_list(special.get("__interrupt__", []))
    interrupts = [each.get("value") if isinstance(each, dict) else each for each in raised]
    error = special.get("__error__")
    return NodeRun(node, changes, interrupts, None if error is None else hide_secrets(str(error)))


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _next_nodes(values: dict[str, Any]) -> list[str]:
    sent = [str(each[0]) for each in _as_list(values.get(_SENDS, [])) if isinstance(each, list) and each]
    pulled = [name.removeprefix(_BRANCH) for name in values if name.startswith(_BRANCH) or name == _START]
    return [*dict.fromkeys([*pulled, *sent])]


async def _channel_values(reader: Reader, entry: CheckpointEntry) -> dict[str, Any]:
    """Return the values of all channels, also of those that a checkpoint does not hold itself."""
    stored = entry.content.values
    if isinstance(stored, dict) and stored and all(map(_is_encrypted, stored.values())):
        stored = b"".join(stored.values())  # shown as one note, with their total size
    values = _plain_dict(stored)
    for channel, pointer in entry.content.transcripts.items():
        entries, _ = await reader.transcript(entry.namespace, pointer)
        values[channel] = [_plain(value) for _, value in entries]
    counters = _plain_dict(entry.content.metadata).get("counters_since_delta_snapshot")
    deltas = [name for name in counters if name not in values] if isinstance(counters, dict) else []
    if deltas:
        for channel, found in (await history(reader, entry.namespace, entry.id, deltas, _PLAIN)).items():
            seed = found.get("seed")
            writes = [value for _, _, value in found["writes"]]
            # Only the graph's reducer knows what the writes add up to. That of messages is well known.
            values[channel] = (
                _merge_messages(seed, writes)
                if channel == _MESSAGES
                else {"snapshot": seed, "writes since": writes}
            )
    return values


def _is_encrypted(tree: Tree) -> bool:
    """Return whether a value's type names a cipher, as in "msgpack+aes"."""
    return isinstance(tree, bytes) and b"+" in tree.partition(b"\x00")[0]


def _merge_messages(seed: Any, writes: list[Any]) -> list[Any]:
    """Return messages as LangGraph merges them: one with a known id replaces or removes the earlier one."""
    merged: dict[object, Any] = {}
    for message in (each for write in [seed or [], *writes] for each in _messages_in(write)):
        fields = message if isinstance(message, dict) else {}
        id = str(fields["id"]) if fields.get("id") else object()
        if fields.get("type") != "remove":
            merged[id] = message
        elif id == _REMOVE_ALL:
            merged.clear()
        else:
            merged.pop(id, None)
    return [*merged.values()]


def _messages_in(write: Any) -> list[Any]:
    return [write] if _is_pair(write) else _as_list(write)


def _is_pair(value: Any) -> bool:
    """Return whether a value is a message in the form (role, text)."""
    roles = (*_ROLES, *_ROLES.values(), "system", "tool")
    return isinstance(value, list) and len(value) == 2 and value[0] in roles


def message_of(value: Any) -> ThreadMessage:
    """Return a message in any of LangChain's forms: an object, a dict, a pair or a text."""
    fields = {"role": value[0], "content": value[1]} if _is_pair(value) else value
    if not isinstance(fields, dict):
        fields = {"role": "user" if isinstance(value, str) else "", "content": value}
    role = str(fields.get("role") or fields.get("type") or "")
    name = fields.get("name")
    texts = []
    others = []
    for block in _as_list(fields.get("content", [] if role else fields)):
        text = block.get("text") if isinstance(block, dict) else block
        if isinstance(text, str):
            texts.append(text)
        elif block is not None:
            others.append(block)
    rest = {key: fields[key] for key in ("tool_calls", "invalid_tool_calls", "artifact") if fields.get(key)}
    rest |= {"content": others} if others else {}
    return ThreadMessage(_ROLES.get(role, role), str(name) if name else None, "\n".join(texts), rest or None)


def messages_of(write: Any) -> list[ThreadMessage]:
    """Return the messages that a node has written to the channel "messages"."""
    return [*map(message_of, _messages_in(write))]


async def _namespaces(store: Store, thread: str) -> list[str]:
    heads = prefix_range((KIND, thread, HEAD))
    rows = await store.range(*heads, limit=_NAMESPACES_MAX, keys_only=True, skip_count=True)
    return [*filter(None, dict.fromkeys(str(unpack(row.key)[3]) for row in rows.kvs))]
