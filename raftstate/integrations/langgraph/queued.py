"""Undoes the changes that later steps have made to a checkpoint while it waited to be stored.

LangGraph queues a checkpoint and goes on with the run. Both share their objects, so the saver may get values
that later steps have changed. The checkpoint's versions are copies, and show what its own step has done.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextvars import copy_context
from typing import Any

from raftstate.integrations.langgraph.rows import Content
from raftstate.integrations.langgraph.values import Tree, pack_leaf, unpack_tree

_JOIN = "join:"
"""Prefix of the channels that hold the set of nodes that have arrived at a join."""
_SENDS = "__pregel_tasks"
_RESUMED = "__interrupt__"
"""The key in `versions_seen` for the versions with which a run has resumed."""


class Queued:
    """A checkpoint that a run has queued.

    Args:
        checkpoint: as LangGraph gives it.
        metadata: of the checkpoint.
        changed: the channels that have another version than in its parent.
        serde: LangGraph's serializer.

    Attributes:
        channels: those whose values `restore` may replace.
    """

    def __init__(self, checkpoint: Any, metadata: Any, changed: Collection[str], serde: Any) -> None:
        self._seen = checkpoint["versions_seen"]
        self._metadata = metadata
        self._serde = serde
        self._context = copy_context()  # the program's serializer may read context variables
        channels = checkpoint["channel_values"].keys() & checkpoint["channel_versions"].keys()
        self._unchanged = channels.difference(changed)
        self._joins = {each for each in channels - self._unchanged if each.startswith(_JOIN)}
        self._format = checkpoint["v"]
        self.channels: set[str] = self._unchanged | self._joins

    async def restore(
        self, content: Content, parent: Content, fill: Callable[[list[Tree]], Awaitable[list[Tree]]]
    ) -> dict[str, Tree]:
        """Return the checkpoint's packed values as they were when it was queued. `fill`: reads chunks."""
        values: dict[str, Tree] = content.values
        if not isinstance(parent.values, dict):  # they are stored as one encrypted value
            return values
        kept = {each: parent.values[each] for each in self._unchanged & values.keys() & parent.values.keys()}
        kind = _type_of(content.checkpoint)
        if b"+" in kind or kind != _type_of(parent.checkpoint):
            # The parent's values may be in clear, or under a key that the program is about to retire.
            for channel, tree in zip([*kept], await fill([*kept.values()]), strict=True):
                kept[channel] = self._context.run(self._repack, tree)
        if self._joins:
            [sends] = await fill([parent.values.get(_SENDS, [])])
            kept |= self._context.run(self._restore_joins, values, parent, sends)
        return values | kept

    def _repack(self, tree: Tree) -> Tree:
        return pack_leaf(unpack_tree(tree, self._serde), self._serde)

    def _restore_joins(self, values: dict[str, Tree], parent: Content, sends: Tree) -> dict[str, Tree]:
        """Return the joins without the nodes that have arrived in later steps."""
        if unpack_tree(parent.metadata, self._serde).get("step") != self._metadata["step"] - 1:
            return {}  # the run stores only its end, so no step follows
        before = unpack_tree(parent.checkpoint, self._serde)
        if before["v"] != self._format:
            return {}  # LangGraph has converted the parent
        seen = before["versions_seen"]
        ran = self._nodes_of_step(before, sends) if self._metadata["source"] == "loop" else set()
        joins = {}
        for channel in self._joins:
            allowed = set(ran)
            was_emptied = any(
                now.get(channel) != seen.get(node, {}).get(channel)
                for node, now in self._seen.items()
                if channel.endswith(f":{node}")
            )
            if not was_emptied and channel in parent.values:
                allowed |= _arrived_nodes(unpack_tree(parent.values[channel], self._serde))
            value = unpack_tree(values[channel], self._serde)
            if not _arrived_nodes(value) <= allowed:
                _arrived_nodes(value).intersection_update(allowed)
                joins[channel] = pack_leaf(value, self._serde)
        return joins

    def _nodes_of_step(self, parent: Any, sends: Tree) -> set[str]:
        """Return the nodes that may have run since the parent."""
        seen = parent["versions_seen"]
        known = (seen.get(_RESUMED, {}).get(_SENDS), parent["channel_versions"].get(_SENDS))
        if self._seen.get(_RESUMED, {}).get(_SENDS) not in known:
            return set(self._seen)  # the run's input had a `Send`, which no checkpoint shows
        # LangGraph ignores a `Send` that its serializer has not restored.
        sent = {each.node for each in unpack_tree(sends, self._serde) if hasattr(each, "node")}
        return sent | {node for node, now in self._seen.items() if now != seen.get(node)}


def _type_of(leaf: bytes) -> bytes:
    """Return how a value is serialized, such as "msgpack+aes"."""
    return leaf.partition(b"\x00")[0]


def _arrived_nodes(join: Any) -> set[str]:
    """Return the set in the value of a join. For a deferred node, the value also has a flag."""
    nodes = join[0] if isinstance(join, list | tuple) and join else join
    return nodes if isinstance(nodes, set) else set()
