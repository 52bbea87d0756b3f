"""Reads the histories of LangGraph's delta channels.

Only some checkpoints contain the whole value of such a channel. At the others, LangGraph computes the value
from the last whole one, and from the writes of tasks since.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftstate._util.private_names import PrivateNames, require
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.integrations.langgraph.reading import Reader
from raftstate.integrations.langgraph.rows import Content, Namespace, Pointer, content_of
from raftstate.integrations.langgraph.values import Tree, unpack_tree

DELTAS = PrivateNames(
    "langgraph-checkpoint", "langgraph.checkpoint.serde.types", "_DeltaSnapshot", since="4.1.0"
)


def has_deltas(parent: str | None, metadata: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint belongs to a graph with delta channels.

    Two kinds of checkpoints don't show that, and count as True: a thread's first one if `update_state` made
    it, and those with step -2, which LangGraph stores only for the writes after them.
    """
    # Imported here, because `inspection` reads histories without LangGraph.
    from langgraph.checkpoint.serde import types

    return (
        "counters_since_delta_snapshot" in metadata
        or (require(DELTAS) and any(isinstance(value, types._DeltaSnapshot) for value in values.values()))
        or (parent is None and metadata.get("source") == "update")
        or metadata.get("step") == -2
    )


async def needed_ids(reader: Reader, namespace: Namespace, checkpoint_id: str, serde: Any) -> set[str]:
    """Return the ids of a checkpoint and of the earlier ones that its delta channels are computed from."""
    found: set[str] = set()
    open_channels: set[str] | None = None
    async for loaded in reader.ancestry(namespace, checkpoint_id):
        content = content_of(loaded)
        if open_channels is None:
            counters = unpack_tree(content.metadata, serde).get("counters_since_delta_snapshot") or {}
            versions = unpack_tree(content.checkpoint, serde)["channel_versions"]
            open_channels = counters.keys() & versions.keys()
        found.add(loaded.id)
        open_channels -= _channels(content, serde)
        if not open_channels:
            break
    return found


async def history(
    reader: Reader, namespace: Namespace, checkpoint_id: str, channels: Sequence[str], serde: Any
) -> dict[str, Any]:
    """Return the last whole value of each channel before a checkpoint, and the writes since, as LangGraph's
    `DeltaChannelHistory`.

    Raises DataLossError.
    """
    open_channels = set(channels)
    wanted: dict[str, set[str]] = {}
    seeds: dict[str, Tree] = {}
    pointers: dict[str, Pointer] = {}
    async for loaded in reader.ancestry(namespace, checkpoint_id):
        if loaded.id == checkpoint_id:
            continue  # its own writes belong to the next checkpoint
        wanted[loaded.id] = set(open_channels)
        content = content_of(loaded)
        values = content.values
        for channel in open_channels & _channels(content, serde):
            if channel in content.transcripts:  # a deploy has changed the channel's type since
                pointers[channel] = content.transcripts[channel]
            else:
                seeds[channel] = {channel: values[channel]} if isinstance(values, dict) else values
            open_channels.remove(channel)
        if not open_channels:
            break
    written = await reader.writes(namespace, wanted) if wanted else {}
    found = [
        (task, write)
        for each in reversed(wanted)
        for task, _, write in written[each]
        if write.channel in wanted[each]
    ]
    try:
        trees = await reader.fill_chunks(namespace, [*seeds.values(), *(write.value for _, write in found)])
        transcripts = {name: (await reader.transcript(namespace, it))[0] for name, it in pointers.items()}
    except (DataLossError, InvalidArgumentError):
        if await reader.store.get(namespace.checkpoint_key(checkpoint_id)) is not None:
            raise
        # It was removed just now.
        trees = []
        seeds = {}
        transcripts = {}
        found = []
    values = [unpack_tree(tree, serde) for tree in trees]
    histories: dict[str, Any] = {channel: {"writes": []} for channel in channels}
    for channel, seed in zip(seeds, values, strict=False):
        histories[channel]["seed"] = seed[channel]
    for channel, entries in transcripts.items():
        histories[channel]["seed"] = [unpack_tree(value, serde) for _, value in entries]
    for (task, write), value in zip(found, values[len(seeds) :], strict=True):
        histories[write.channel]["writes"].append((task, write.channel, value))
    return histories


def _channels(content: Content, serde: Any) -> set[str]:
    """Return the channels whose value a checkpoint has."""
    values = content.values
    return {*(values if isinstance(values, dict) else unpack_tree(values, serde)), *content.transcripts}
