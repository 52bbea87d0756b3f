"""Puts tool calls together from their parts, in the form of chat completions.

OpenAI gives each call an index, and sends its id and name once. Other servers give all calls the same index
or none, repeat or change the id, repeat the name, and send the arguments twice.
"""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Any

from raftstate.models.base.streams.chunks import half_call, merge, parsed_input


class _Call:
    def __init__(self) -> None:
        self.id = ""
        self.name = ""
        self.parts: list[str] = []
        """The fragments of the arguments' JSON."""
        self.extras: dict[str, Any] = {}

    def arguments(self) -> str:
        """Return the joined arguments. If they are not valid JSON, remove what the server has repeated."""
        parts = self.parts
        joined = "".join(self.parts)
        if len(parts) < 2 or is_json(joined):
            return joined
        before = joined.removesuffix(parts[-1])
        if parts[-1] in ("{}", before) and is_json(before):
            return before
        if all(later.startswith(earlier) for earlier, later in pairwise(parts)):
            return parts[-1]
        return joined.removeprefix("{}")

    def is_continued_by(self, id: str, name: str, part: str, *, has_index: bool) -> bool:
        """Return whether a delta that has a name belongs to this call."""
        has_other_id = bool(id) and self.id not in ("", id)
        if name != self.name:  # the name may come late, or in parts
            is_name_incomplete = bool(self.id and has_index and not self.parts)
            return not has_other_id and (not self.name or is_name_incomplete)
        if part.lstrip()[:1] not in ("", "{"):  # this can't be the start of new arguments
            return not has_other_id or (bool(self.parts) and not is_json(self.arguments()))
        if has_other_id or not (self.id or has_index):
            return False
        so_far = self.arguments()
        if not is_json(so_far):
            return True
        # The arguments are complete. So only a repetition, or a replacement for "{}", belongs to this call.
        return bool(self.id) and (so_far == "{}" or part in ("", "{}", so_far))


class Calls:
    """The tool calls of a message."""

    def __init__(self) -> None:
        self._calls: list[_Call] = []
        self._last: dict[int | None, _Call] = {}
        """The last call for each index."""

    def add(self, delta: dict[str, Any]) -> None:
        """Take a part of a call."""
        index = delta.pop("index", None)
        id = delta.pop("id", None) or ""
        function = delta.get("function") or {}
        name = function.pop("name", None) or ""
        part = function.pop("arguments", None) or ""
        part = part if isinstance(part, str) else json.dumps(part)
        call = self._last.get(index)
        if not name:
            call = self._find_continued(call, id, part)
        elif call is not None and not call.is_continued_by(id, name, part, has_index=index is not None):
            call = None
        if call is None:
            call = _Call()
            self._last[index] = call
            self._calls.append(call)
        call.id = call.id or id
        call.name = name if name.startswith(call.name) else call.name + name
        call.parts += [part] if part else []
        merge(call.extras, delta)

    def _find_continued(self, at_index: _Call | None, id: str, part: str) -> _Call | None:
        """Return the call that a delta without a name continues."""
        if id and (at_index is None or at_index.id != id):
            return next((each for each in reversed(self._calls) if each.id == id), at_index)
        if at_index is None and part and self._calls:
            last = self._calls[-1]
            return None if part[0] == "{" and is_json(last.arguments()) else last
        return at_index

    def fields(self, text: str, *, has_ended: bool, is_cut: bool = False) -> dict[str, Any]:
        """Return the fields of a message with these calls. Raises InvalidArgumentError.

        `has_ended`: the model has finished its calls, so broken arguments are its own mistake, which the
        program may report to it. `is_cut`: the model was stopped.
        """
        calls = []
        for call in self._calls:
            if "custom" in call.extras:
                if is_cut:
                    raise half_call()
                calls.append({"id": call.id, **call.extras, "type": "custom"})
                continue
            arguments = "".join(call.parts) if is_cut else call.arguments()
            if is_cut and not arguments and call is self._calls[-1]:
                raise half_call()
            function = {"name": call.name, "arguments": arguments or "{}"} | call.extras.get("function", {})
            if is_cut or not has_ended:
                parsed_input(function["arguments"])
            whole = {"id": call.id, "type": "", **call.extras}
            calls.append(whole | {"type": "function", "function": function})
        return {"content": text or None, "tool_calls": calls} if calls else {}

    def next_stream(self) -> None:
        """Note that indexes begin again."""
        self._last.clear()


def is_json(text: str) -> bool:
    """Return whether a text is one whole JSON value."""
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True
