"""What a turn's tools have done, in a form that no framework defines.

A framework has its messages only when all calls of an answer have ended, and only in a worker that lives.
"""

from __future__ import annotations

import json
from contextlib import suppress

import msgspec

FORMAT = "tool calls"
"""Stands in a `Native` in place of a framework's name."""
NO_RESULT = "This call was begun, but the turn has stopped before its result. It may have taken effect."
_CHARACTERS_MAX = 2_000
"""Of a call's arguments, and of its result. All calls of a turn are written again with each one."""


class MadeCall(msgspec.Struct, frozen=True):
    """A call of a tool. `arguments`: a JSON object."""

    tool: str
    id: str
    arguments: str
    result: str

    @classmethod
    def of(cls, tool: str, id: str, arguments: str, result: str) -> MadeCall:
        """Return a call that is short, and that a provider takes as history."""
        is_object = False
        with suppress(ValueError, RecursionError):
            is_object = isinstance(json.loads(arguments), dict)
        if not is_object or len(arguments) > _CHARACTERS_MAX:
            arguments = json.dumps({"arguments": _beginning(arguments)} if arguments else {})
        return cls(tool, id, arguments, _beginning(result))


class StoppedTurn(msgspec.Struct, frozen=True):
    """The prompt of a turn without an answer, and its calls."""

    prompt: str
    calls: list[MadeCall]


class CallsSoFar(msgspec.Struct, frozen=True):
    """What a running turn leaves in its chat, in case it never comes to its end.

    Attributes:
        question: the id of its question.
        run: the id of its run.
        queue: that of its job.
        job: the job's id.
        round: differs if the job is added anew, or calls `again`.
        turn: its calls.
    """

    question: str
    run: str
    queue: str
    job: str
    round: str
    turn: StoppedTurn


def _beginning(text: str) -> str:
    return text if len(text) <= _CHARACTERS_MAX else text[:_CHARACTERS_MAX] + "…"
