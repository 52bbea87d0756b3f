"""Finds the list of facts in a language model's answer.

Models think aloud, quote the prompt, write drafts, and put words or a code fence around the list. So the
first list is often not the answer. If two lists could be the answer, neither is taken.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import msgspec

from raftstate.errors import InvalidArgumentError

EXAMPLE = [{"text": "has a dog"}, {"text": "prefers calls", "kind": "preference", "replaces": 2}]
"""The example answer in the prompt."""

_TAGS = "think|thinking|thought|thoughts|reasoning|reflection|analysis|scratchpad"
_MARKS = {
    "[THINK]": "[/THINK]",
    "◁think▷": "◁/think▷",
    "<|channel|>analysis": "<|channel|>final",
    "<|channel>thought": "<channel|>",
    "<|begin_of_thought|>": "<|end_of_thought|>",
    "<|START_THINKING|>": "<|END_THINKING|>",
}
"""Other marks that begin and end the thoughts of a model."""
_THOUGHT_BEGINS = re.compile("|".join([rf"<(?:\w+:)?(?:{_TAGS})>", *map(re.escape, _MARKS)]), re.I)
_THOUGHT_ENDS = re.compile("|".join([rf"</(?:\w+:)?(?:{_TAGS})>", *map(re.escape, _MARKS.values())]), re.I)
_OPENS = re.compile(r"""\[\s*[{"'\]]|\[\s*\Z|\{\s*["']""")
_LINE_END = re.compile(r"[`. \t\r]*(?:\n|\Z)")
_FIRST_WINDOW = 256
_TOKEN_LENGTH_MAX = 12
"""The longest JSON token besides strings and numbers: the two escapes of a surrogate pair."""
_BLOCKS = ("text", "output_text", "thinking", "redacted_thinking", "reasoning")


class ExtractedFact(msgspec.Struct):
    """A fact as the model has said it. `replaces`: the number of a known fact."""

    text: str
    kind: str | None = None
    because: str | None = None
    replaces: int | None = None


def facts_in(answer: Any) -> list[ExtractedFact]:
    """Return the facts in a model's answer. Raises InvalidArgumentError."""
    try:
        text = _text_of(answer)
        facts = _convert_facts(answer) if text is None else _choose_list(text)
    except (ValueError, RecursionError) as error:
        raise InvalidArgumentError(
            f"the model must answer with a JSON list of facts, and it answered {answer!r:.200} ({error}); the"
            " next call shows it these messages again",
            field="model",
        ) from error
    return [each for each in facts if each.text.strip()]


def _text_of(answer: Any) -> str | None:
    """Return the text of an answer, which may be a list of content blocks; None: it is data."""
    if isinstance(answer, str):
        return answer
    blocks = answer if isinstance(answer, list) else []
    if blocks and all(isinstance(each, dict) and each.get("type") in _BLOCKS for each in blocks):
        return "".join(str(each.get("text", "")) for each in blocks if each["type"].endswith("text"))
    return None


def _convert_facts(data: Any) -> list[ExtractedFact]:
    if isinstance(data, dict) and "text" not in data:  # a model in JSON mode must answer with an object
        lists = [value for value in data.values() if isinstance(value, list)]
        data = lists[0] if len(lists) == 1 and "error" not in data else data
    if isinstance(data, list) and all(each in data for each in EXAMPLE):  # small models copy it
        data = [each for each in data if each not in EXAMPLE]
        if not data:
            raise ValueError("that is the example of the prompt")
    try:
        facts = msgspec.convert(data, list[str | ExtractedFact], strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    return [ExtractedFact(each) if isinstance(each, str) else each for each in facts]


def _choose_list(answer: str) -> list[ExtractedFact]:
    """Return the facts of the likeliest list in a text. Raises ValueError if there is none, or several."""
    try:
        whole = json.loads(answer)  # then a fact may speak of <think>
    except ValueError:
        answer = _THOUGHT_ENDS.split(answer)[-1]
    else:
        return _convert_facts(whole)
    if _THOUGHT_BEGINS.search(answer):
        raise ValueError("it ends within its thoughts")
    found = list(_candidates(answer))
    if not found:
        raise ValueError("it has no list")
    best = max(rank for rank, _ in found)
    *others, last = (data for rank, data in found if rank == best)
    if isinstance(last, ValueError):
        raise last
    facts = _convert_facts(last)
    # To take an empty list by mistake would skip the messages for good.
    if not facts:
        others += [data for _, data in found if not isinstance(data, ValueError)]
    if any(each != last for each in others):
        raise ValueError("it has several lists")
    return facts


def _candidates(answer: str) -> Iterator[tuple[int, Any]]:
    """Yield each JSON value that may be the answer, or its error, with a rank: the higher, the likelier."""
    at = 0
    end_of_words = len(answer.rstrip("`.* \t\r\n"))
    while (found := _OPENS.search(answer, at)) is not None:
        start = found.start()
        data, at = _decode_at(answer, start)
        is_last = at >= end_of_words
        begins_line = _begins_line(answer, start)
        ends_line = _LINE_END.match(answer, at) is not None
        is_from_example = isinstance(data, list) and all(each in EXAMPLE for each in data)  # or it is empty
        if data == EXAMPLE:
            continue
        # Rank 3: on lines of its own, or at the very end. 2: less certain. 1: in the middle of a sentence.
        if isinstance(data, ValueError):
            yield (3 if begins_line or is_last else 2), data
        elif (begins_line and ends_line) or is_last:
            yield (3 if begins_line or not is_from_example else 2), data
        elif not is_from_example or (begins_line and not data):
            yield 1, data


def _decode_at(answer: str, start: int) -> tuple[Any, int]:
    """Return the JSON value that begins at `start`, or its error, and the position after it.

    Each error of `json` counts the lines of its whole text. So it gets a window, which grows as needed.
    """
    size = _FIRST_WINDOW
    while True:
        try:
            data, length = json.JSONDecoder().raw_decode(answer[start : start + size])
        except json.JSONDecodeError as error:
            may_be_cut = error.pos >= size - _TOKEN_LENGTH_MAX or error.msg.startswith("Unterminated")
            if not may_be_cut or start + size >= len(answer):
                return ValueError(f"{error.msg}: character {start + error.pos}"), start + max(error.pos, 1)
            size *= 2
        else:
            return data, start + length


def _begins_line(answer: str, start: int) -> bool:
    while start and answer[start - 1] in " \t":
        start -= 1
    return not start or answer.endswith(("\n", "```", "```json", ">"), 0, start)
