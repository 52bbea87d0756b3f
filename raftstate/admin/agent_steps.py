"""Recognizes the steps of an agent's run among a job's calls, for the pages and the commands.

It knows no framework: only the stored results, and the names that `integrations/_shared/agents/run.py` gives.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import msgspec

from raftstate.models.queue.timeline.dialogue import APPROVAL, ModelTurn, ToolCall, ToolResult

_REPEAT = re.compile(r" #\d+\Z")
_CHAT = re.compile(r"(.*: |)chat (question|answer)", re.DOTALL)


class Reading(NamedTuple):
    """What a call of a job means in a dialogue. Each field is None if it does not apply.

    `call`: the model's call that it runs or asks about. `text`: its result for people.
    """

    call: ToolCall | None = None
    text: str | None = None
    turn: ModelTurn | None = None


class AgentSteps:
    """Reads the calls of one job, oldest first. A tool's arguments are in an earlier answer of the model."""

    def __init__(self) -> None:
        self._calls: dict[str, ToolCall] = {}
        self._chats: set[str] = set()
        """The prefixes of the runs that have a chat."""

    def read(self, kind: str, name: str, status: str, result: Any) -> Reading:
        """Return the meaning of the next call. The arguments are those of a `JobEvent`."""
        if kind == "wait" and name.startswith(APPROVAL):
            return Reading(self.call_of(name.removeprefix(APPROVAL)))
        if kind not in ("step", "attempt"):
            return Reading()
        stored = _ours(result)
        if isinstance(stored, ModelTurn):
            self._calls |= {call.step: call for call in stored.calls}
            calls = f"(calls {', '.join(call.tool for call in stored.calls)})" if stored.calls else ""
            return Reading(None, f"{stored.text} {calls}".strip(), stored)
        if stored is not None:
            return Reading(self.call_of(name), stored.text)
        return Reading(self.call_of(name), self._chat_text(name, result) if status == "done" else None)

    def call_of(self, step: str) -> ToolCall | None:
        """Return the model's call that a step runs; None: no answer that was read has it."""
        return self._calls.get(step) or self._calls.get(_REPEAT.sub("", step))

    def _chat_text(self, name: str, result: Any) -> str | None:
        match _CHAT.fullmatch(name), result:
            case re.Match() as found, {"question": str(id), "length": int(), "pending": list()}:
                self._chats.add(found[1])
                return f"The question is the chat's message “{id}”."
            case re.Match() as found, None if found[1] in self._chats:
                return "This step adds the answer to the chat."
        return None


def _ours(result: Any) -> ModelTurn | ToolResult | None:
    """Return a step's result in our form. One with further fields is a user's, and must be shown whole."""
    try:
        stored: ModelTurn | ToolResult = msgspec.convert(result, ModelTurn | ToolResult)
    except msgspec.ValidationError:
        return None
    return stored if result.keys() <= {"agent_step", *stored.__struct_fields__} else None
