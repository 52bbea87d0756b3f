"""The dialogue of the agents that a job has run. It is made from the job's picture, and reads nothing."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import msgspec

from raftstate.admin.agent_steps import AgentSteps
from raftstate.ui.views.notes import Note
from raftstate.ui.views.picture import Picture, Track


class Approval(msgspec.Struct, frozen=True):
    """A person was asked about a call.

    `status`: "waiting", "approved", "denied", "timed out" or "cancelled". `note`: says who has answered; null
    unless that was done in these pages or their API.
    """

    status: str
    question: Any
    asked_at: datetime
    ended_at: datetime | None
    note: Note | None


class ToolUse(msgspec.Struct):
    """A model's call of a tool, and what came of it.

    `arguments`: as the model has sent them. `status`: that of its step or, if that came later, its approval;
    null: it has neither. `result`: the beginning of what the model got. `turns`: of agents that it has run.
    """

    tool: str
    id: str
    arguments: str
    step: str
    status: str | None = None
    result: str | None = None
    error: str | None = None
    approvals: list[Approval] = []
    turns: list[Turn] = []


class Turn(msgspec.Struct, frozen=True):
    """An answer of a model."""

    step: str
    at: datetime | None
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
    dialogue, steps, uses = Dialogue(bool(picture.left_out)), AgentSteps(), dict[str, ToolUse]()
    for track in picture.tracks:
        last = track.bars[-1]
        call, _, turn = steps.read(track.kind, track.name, last.status, track.result)
        if turn is not None:
            dialogue.input_tokens += turn.input_tokens
            dialogue.output_tokens += turn.output_tokens
            dialogue.dropped_turns += track.is_dropped
        if turn is not None and not track.is_dropped:
            tools = [ToolUse(each.tool, each.id, each.arguments, each.step) for each in turn.calls]
            tokens = turn.input_tokens, turn.output_tokens
            outer = _outer_use(track.name, steps, uses) or dialogue
            outer.turns.append(Turn(track.name, last.ended_at, turn.model, turn.text, *tokens, tools))
            uses |= {each.step: each for each in tools}
        elif call is not None and call.step in uses and not track.is_dropped:
            use = uses[call.step]
            use.status, use.result, use.error = last.status, track.text, last.error
            if track.wait is not None:
                use.approvals.append(_approval(track, track.wait.question, notes))
                use.status = use.approvals[-1].status
    return dialogue if dialogue.turns or dialogue.dropped_turns else None


def _outer_use(name: str, steps: AgentSteps, uses: dict[str, ToolUse]) -> ToolUse | None:
    """Return the innermost tool in which a turn was made. Its step is a prefix of the turn's name."""
    while name := name.rpartition(": ")[0]:
        if (call := steps.call_of(name)) is not None:
            return uses.get(call.step)
    return None


def _approval(track: Track, question: Any, notes: list[Note]) -> Approval:
    bar, what = track.bars[-1], f"answered “{track.name}” with "
    status = ("approved" if track.result is True else "denied") if bar.status == "done" else bar.status
    # An older note is about a wait that a retry has dropped.
    fitting = (it for it in notes if it.what.startswith(what) and it.at >= bar.started_at)
    note = next((each for each in fitting if each.outcome == "done"), None)
    return Approval(status, question, bar.started_at, bar.ended_at, note)
