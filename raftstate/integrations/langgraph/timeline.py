"""The steps of a LangGraph thread, for `raftstate workflow timeline`."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from raftstate.client import Client
from raftstate.integrations.langgraph.saver import RaftSaver


class Step(NamedTuple):
    """A stored checkpoint of a thread.

    Attributes:
        at: the time at which it was made.
        id: of the checkpoint.
        number: LangGraph's number of the step that led to it; -1: the input.
        nodes: the nodes that ran after it.
    """

    at: datetime
    id: str
    number: int
    nodes: list[str]


def steps_of(client: Client, thread: str, limit: int) -> list[Step]:
    """Return the newest checkpoints of a thread, up to `limit`, the oldest first."""
    saver = RaftSaver(client)
    config = {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}
    found = client._run(saver._list(config, None, None, limit))
    steps = []
    for entry in reversed(found):
        stored = saver._tuple(entry)
        # A task's path ends in the name of its node.
        nodes = dict.fromkeys(path.rpartition(", ")[2] for _, path, _ in entry.writes if path)
        at = datetime.fromisoformat(stored.checkpoint["ts"])
        steps.append(Step(at, entry.id, stored.metadata.get("step", 0), list(nodes)))
    return steps
