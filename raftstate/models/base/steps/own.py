"""Recognizes the steps that raftstate makes for agents and graphs. They are no payments.

A step's mark says that, too. But one that was interrupted has none, and neither has one that was stored
without marks. The names are stored, so they never change.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection

_OF_DURABLE = re.compile(
    r"__(model\.\w+|event_stream_handler|sleep|external_event\.)"
    r"|__.*\.(get_tools|get_instructions|validate_args)",
    re.DOTALL,
)
_OF_AGENT = re.compile(
    r"(|.*: )(chat question|chat answer|operations|model \d+|compaction before model \d+( #\d+)?)", re.DOTALL
)
_OF_GRAPH = re.compile(r"(.*) (begin|end|\d+)", re.DOTALL)
_UUID = re.compile(r"[0-9a-f-]{36}")
NO_RESULT = object()


def is_of_durable(name: str) -> bool:
    """Return whether a step is one of Pydantic AI's `durable` that runs no tool."""
    return ".call_tool" not in name and "__capability__" not in name and bool(_OF_DURABLE.search(name))


async def own_steps(names: Collection[str], result_of: Callable[[str], Awaitable[object]]) -> set[str]:
    """Return those of a job's steps that are raftstate's own.

    A program may use the same names, so the result of the agent's or the graph's first step decides.
    `result_of` returns a step's result as plain data, or `NO_RESULT`.
    """
    results: dict[str, object] = {}

    async def first_result(name: str) -> object:
        if name not in results:
            results[name] = await result_of(name) if name in names else NO_RESULT
        return results[name]

    async def is_own(name: str) -> bool:
        if agent := _OF_AGENT.fullmatch(name):
            turn = await first_result(f"{agent[1]}model 1")
            if turn is NO_RESULT:  # then the agent has not come further
                return agent[2] in ("chat question", "model 1") or f"{agent[1]}chat question" in names
            return isinstance(turn, dict) and turn.get("agent_step") == "model"
        if graph := _OF_GRAPH.fullmatch(name):
            match await first_result(f"{graph[1]} begin"):
                case [str(), str(mark), str() | None]:
                    return bool(_UUID.fullmatch(mark))
                case other:
                    return other is NO_RESULT and name == "graph begin"
        return False

    return {name for name in names if is_of_durable(name) or await is_own(name)}
