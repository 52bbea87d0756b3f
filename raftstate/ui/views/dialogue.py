"""The dialogue of the agents that a job has run. It is made from the job's picture, and reads nothing."""

from __future__ import annotations

import re

import msgspec

from raftstate.admin.agent_steps import agent_result
from raftstate.models import Wait
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall
from raftstate.ui.views.audit_log import Note
from raftstate.ui.views.picture import Picture


class Approval(msgspec.Struct, frozen=True):
    """A person was asked about a call.

    `status`: "waiting", "approved", "denied", "timed out" or "cancelled". `note`: says who has answered; null
    unless that was done in the web UI or its API.
    """

    status: str
    wait: Wait
    note: Note | None


class ToolUse(msgspec.Struct):
    """A model's call of a tool, and what came of it.

    `status`: that of its step or, if that came later, its approval; null: it has neither. `result`: the
    beginning of what the model got. `turns`: those of the agents that the tool has run.
    """

    call: ToolCall
    status: str | None = None
    result: str | None = None
    error: str | None = None
    approvals: list[Approval] = []
    turns: list[Turn] = []


class Turn(msgspec.Struct, frozen=True):
    """An answer of a model."""

    step: str
    model: str
    text: str
    input_tokens: int
    output_tokens: int
    tools: list[ToolUse]


class Dialogue(msgspec.Struct):
    """The turns, oldest first, and the sums of their tokens.

    `is_partial`: the picture leaves out earlier calls, so turns and their tokens may be missing; see `rows`.
    `dropped_turns`: how many turns a retry has dropped. They are not listed, but their tokens count.
    """

    is_partial: bool
    turns: list[Turn] = []
    input_tokens: int = 0
    output_tokens: int = 0
    dropped_turns: int = 0


def dialogue_in(picture: Picture, notes: list[Note]) -> Dialogue | None:
    """Return the dialogue; None: the picture has no answer of a model."""
    dialogue = Dialogue(bool(picture.left_out))
    uses = dict[str, ToolUse]()
    for track in picture.tracks:
        name = track.name
        last = track.bars[-1]
        if track.kind == "step" and isinstance(turn := agent_result(track.result), ModelTurn):
            dialogue.input_tokens += turn.input_tokens
            dialogue.output_tokens += turn.output_tokens
            if track.is_dropped:
                dialogue.dropped_turns += 1
            else:
                tools = [ToolUse(call) for call in turn.calls]
                outer = _outer_tool(name, uses)
                turns = dialogue.turns if outer is None else outer.turns
                turns.append(Turn(name, turn.model, turn.text, turn.input_tokens, turn.output_tokens, tools))
                uses |= {each.call.step: each for each in tools}
        elif track.call is not None and not track.is_dropped and (use := uses.get(track.call.step)):
            use.status = last.status
            use.result = track.text
            use.error = last.error
            if track.wait is not None:
                if last.status == "done":
                    use.status = "approved" if track.result is True else "denied"
                use.approvals.append(Approval(use.status, track.wait, _note_of_answer(track.wait, notes)))
    return dialogue if dialogue.turns or dialogue.dropped_turns else None


def _outer_tool(step: str, uses: dict[str, ToolUse]) -> ToolUse | None:
    """Return the innermost tool that a turn runs in. The turn's name begins with that tool's step."""
    prefixes = [step[: end.start()] for end in re.finditer(r"( #\d+)?: ", step)]
    return next((uses[each] for each in reversed(prefixes) if each in uses), None)


def _note_of_answer(wait: Wait, notes: list[Note]) -> Note | None:
    # An older note is about a wait that a retry has dropped.
    done = (each for each in notes if each.outcome == "done" and each.at >= wait.since)
    return next((each for each in done if each.what.startswith(f"answered “{wait.name}” with ")), None)
