"""Reads the config of a call to a LangGraph saver: the namespace that it names, and the caller."""

from __future__ import annotations

from typing import Any

from raftstate.errors import InvalidArgumentError
from raftstate.integrations.langgraph.rows import Namespace, namespace_of
from raftstate.integrations.langgraph.task_writes import Within
from raftstate.integrations.langgraph.turns import Worker

Config = dict[str, Any]

WORKER = "__pregel_raftstate_worker"
"""Config key with the `Worker`, set when a run reads the checkpoint at which it begins. LangGraph keeps names
with __pregel_ out of metadata and of what it streams.
"""
_DURABILITY = "__pregel_durability"
_REPLAY = "__pregel_replay_state"
"""LangGraph's config key for a subgraph whose parent runs again from an earlier checkpoint."""


def namespace_in(config: Config) -> Namespace:
    """Return the thread and namespace. Raises InvalidArgumentError."""
    names = config.get("configurable") or {}
    if names.get("thread_id") is None:
        raise InvalidArgumentError(
            'the config names no thread; give {"configurable": {"thread_id": "..."}}', field="thread_id"
        )
    return namespace_of(names["thread_id"], names.get("checkpoint_ns") or "")


def is_run(config: Config) -> bool:
    """Whether the call belongs to a run of a graph. LangGraph fills in these keys for each run.

    A graph may be bound to some of these keys. Then `get_state` passes them, too.
    """
    return config.keys() >= {"callbacks", "metadata", "recursion_limit", "tags"}


def owner_of(names: dict[str, Any]) -> str | None:
    """Return the owner that a config names."""
    return None if names.get("owner") is None else str(names["owner"])


def worker_of(names: dict[str, Any]) -> Worker:
    """Return the worker of a run."""
    return Worker(*names.get(WORKER, ()))


def is_replay(config: Config | None) -> bool:
    """Whether the caller is a subgraph, and its parent is running again from an earlier checkpoint."""
    return config is not None and config["configurable"].get(_REPLAY) is not None


def may_writes_wait(config: Config) -> bool:
    """Whether a run stores a checkpoint after each step, also while the call for a task's writes is open."""
    return config["configurable"].get(_DURABILITY) != "exit" and config.get("max_concurrency") is None


def within_of(names: dict[str, Any]) -> Within:
    """Return the checkpoints of the graphs that contain a subgraph."""
    parents = names.get("checkpoint_map") or {}
    return [(namespace_of(names["thread_id"], namespace), each) for namespace, each in parents.items()]


def config_of(namespace: Namespace, checkpoint_id: str) -> Config:
    """Return the config that names a checkpoint."""
    names = {"thread_id": namespace.thread, "checkpoint_ns": namespace.name, "checkpoint_id": checkpoint_id}
    return {"configurable": names}
