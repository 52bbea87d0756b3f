"""Reads the histories of LangGraph's delta channels.

Only some checkpoints contain the whole value of such a channel. At the others, LangGraph computes the value
from the last whole one, and from the writes of tasks since.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftstate.errors import DataLossError
from raftstate.integrations.langgraph.reading import Reader
from raftstate.integrations.langgraph.rows import Content, Namespace, content_of
from raftstate.integrations.langgraph.values import Tree, unpack_tree


def has_deltas(parent: str | None, metadata: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint belongs to a graph with delta channels, as far as it tells.

    Two kinds do not tell, and count: the first one of a thread that `update_state` has made, and those with
    step -2, which LangGraph stores only for the writes after them.
    """
    # Imported here, because `inspection` reads histories without LangGraph.
    from langgraph.checkpoint.serde import types

    return (
        "counters_since_delta_snapshot" in metadata
        or any(isinstance(value, getattr(types, "_DeltaSnapshot", ())) for value in values.values())
        or (parent is None and metadata.get("source") == "update")
        or metadata.get("step") == -2
    )


async def needed(reader: Reader, place: Namespace, checkpoint_id: str, serde: Any) -> set[str]:
    """Return a checkpoint, and the earlier ones that its delta channels are made of."""
    found: set[str] = set()
    left: set[str] | None = None
    async for loaded in reader.line(place, checkpoint_id):
        content = content_of(loaded)
        if left is None:
            counters = unpack_tree(content.metadata, serde).get("counters_since_delta_snapshot") or {}
            left = counters.keys() & unpack_tree(content.checkpoint, serde)["channel_versions"].keys()
        found.add(loaded.id)
        left -= _channels(content, serde)
        if not left:
            break
    return found


async def history(
    reader: Reader, place: Namespace, checkpoint_id: str, channels: Sequence[str], serde: Any
) -> dict[str, Any]:
    """Return the last whole value of each channel before a checkpoint, and the writes since, as LangGraph's
    `DeltaChannelHistory`.

    Raises DataLossError.
    """
    left = set(channels)
    wanted: dict[str, set[str]] = {}
    wholes: dict[str, Tree] = {}
    async for loaded in reader.line(place, checkpoint_id):
        if loaded.id == checkpoint_id:
            continue  # its own writes belong to the next checkpoint
        wanted[loaded.id] = set(left)
        content = content_of(loaded)
        values = content.values
        for channel in left & _channels(content, serde):
            wholes[channel] = {channel: values[channel]} if isinstance(values, dict) else values
            left.remove(channel)
        if not left:
            break
    written = await reader.writes(place, wanted) if wanted else {}
    found = [
        (task, write)
        for each in reversed(wanted)
        for task, _, write in written[each]
        if write.channel in wanted[each]
    ]
    try:
        trees = await reader.filled(place, [*wholes.values(), *(write.value for _, write in found)])
    except DataLossError:
        if await reader.store.get(place.checkpoint_key(checkpoint_id)) is not None:
            raise
        trees, wholes, found = [], {}, []  # it was removed just now
    values = [unpack_tree(tree, serde) for tree in trees]
    histories: dict[str, Any] = {channel: {"writes": []} for channel in channels}
    for channel, whole in zip(wholes, values, strict=False):
        histories[channel]["seed"] = whole[channel]
    for (task, write), value in zip(found, values[len(wholes) :], strict=True):
        histories[write.channel]["writes"].append((task, write.channel, value))
    return histories


def _channels(content: Content, serde: Any) -> set[str]:
    """Return the channels whose value a checkpoint has."""
    values = content.values
    return set(values if isinstance(values, dict) else unpack_tree(values, serde))
