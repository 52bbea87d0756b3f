"""Finds the steps of `durable` after a deploy has changed their names.

Those names are Pydantic AI's. They say whether a request was streamed, and which toolset has a tool. Stored
steps have them, so they must stay. A step that is not stored under its name takes the next unused one
that differs only in these parts.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict

from raftstate.errors import FailedPreconditionError
from raftstate.models import AsyncJob, AsyncWorkflowRun
from raftstate.models.interface.steps import stored_names

_REQUEST = re.compile(r"(.*?__model\.request)(?:_stream)?(.*)", re.DOTALL)
_TOOL = re.compile(
    r"(.*?)__(?:function_toolset|dynamic_toolset|mcp_server)__.*?\.call_tool(?::(\S*))?( .*)", re.DOTALL
)
_NUMBER = re.compile(r" #\d+$")


class StoredNames:
    """The requests and tool calls that earlier runs of a job or a workflow have made."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._unused: dict[str, list[str]] | None = None
        """Their names in order, by their lasting parts: those that no deploy changes."""

    async def find(self, run: AsyncWorkflowRun | AsyncJob, name: str, scope: str) -> str:
        """Return the name under which a step is stored, or else this one. `scope`: the name's end."""
        lasting, _ = _parts(name)
        if lasting is None:
            return name
        async with self._lock:
            if self._unused is None:
                stored = await stored_names(run)
                self._unused = defaultdict(list)
                for each in stored:
                    self._unused[_parts(each)[0] or ""].append(each)
        unused = self._unused[lasting]
        found = name if name in unused else next((it for it in unused if _is_renamed(it, name)), name)
        if found in unused:
            unused.remove(found)
        elif "__model.request" in lasting:  # the model would miss the call's result, and might call again
            calls = f"{lasting.partition('__model.request')[0]} tool{scope} for "
            if left := [it[0] for key, it in self._unused.items() if it and key.startswith(calls)]:
                raise FailedPreconditionError(
                    f"an earlier run has made the call {left[0]!r}, and this code has skipped it. Put the"
                    " tool back where it was: the list of a dynamic toolset or an MCP server is stored"
                )
        return found


def _is_renamed(stored: str, name: str) -> bool:
    """Return whether a stored step with the same lasting part is this one under an earlier name."""
    _, tool = _parts(name)
    _, stored_tool = _parts(stored)
    differs = _NUMBER.sub("", stored) != _NUMBER.sub("", name)
    return differs and (not tool or stored_tool in (None, tool))


def _parts(name: str) -> tuple[str | None, str | None]:
    """Return the lasting part of a name, and its tool. The names of MCP's calls have no tool."""
    name = _NUMBER.sub("", name)
    if call := _TOOL.fullmatch(name):
        return f"{call[1]} tool{call[3]}", call[2]
    request = _REQUEST.fullmatch(name)
    return None if request is None else request[1] + request[2], None
