"""Assembles an LLM's message from the chunks of its stream.

Chunks are read by their fields, as objects or as dicts, so no provider's package is imported. Providers add
fields and events all the time, and want many of them back. So unknown fields, items and blocks are kept, and
unknown events of a known stream are passed over.

A stream has ended early if its first event was written, and its last was not. A program that passes on only
some events, such as those with text, promises no end.
"""

from __future__ import annotations

from typing import Any

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.streams import anthropic, langchain
from raftstate.models.base.streams.chunks import Assembler, get, well_formed
from raftstate.models.base.streams.completions import Completion
from raftstate.models.base.streams.responses import Response

_HEARTBEATS = ("ping", "keepalive")


class Streamed:
    """The message of one answer. It may take several streams of one provider, one after the other."""

    def __init__(self) -> None:
        self._assemblers: dict[type[Assembler], Assembler] = {}
        self._before = ""
        """The text that the program has written itself before the first chunk."""
        self._after = ""
        """The text that it has written itself after that chunk."""
        self._failure: str | None = None
        self._surrogate = ""
        """A high surrogate that awaits its other half. JavaScript servers may split an emoji between chunks.
        """

    def add(self, chunk: Any) -> str:
        """Take the next chunk, and return the text that it adds. Raises InvalidArgumentError."""
        if chunk is None or isinstance(chunk, str):
            return self._add_plain_text(chunk or "")
        if isinstance(chunk, tuple) and len(chunk) == 2 and get(chunk[0], "content") is not None:
            # Only the text is kept, because LangGraph runs the tools itself.
            return self._add_plain_text(self.whole(langchain.text_of(chunk[0])))
        kind = get(chunk, "type")
        kind = kind if isinstance(kind, str) else ""
        if kind == "messages":
            return self.add(get(chunk, "data"))
        if kind == "chunk" and get(chunk, "chunk") is not None:  # of OpenAI's `chat.completions.stream`
            return self.add(get(chunk, "chunk"))
        if (failure := _failure_in(kind, chunk)) is not None:
            self._failure = failure
            self._check_not_failed()
        if (assembler_class := _assembler_for(kind, chunk)) is not None:
            if assembler_class not in self._assemblers:
                self._assemblers[assembler_class] = assembler_class()
            return self.whole(self._assemblers[assembler_class].add(kind, chunk))
        is_unknown_event = kind or get(chunk, "usage") or get(chunk, "object")
        if kind in _HEARTBEATS or (self._assemblers and is_unknown_event):
            return ""
        raise InvalidArgumentError(
            "a part must be a str, or a chunk of a stream of OpenAI, Anthropic, LangChain or LangGraph"
            f' (stream_mode="messages"); got {chunk!r:.200}',
            field="part",
        )

    @property
    def is_cut_off(self) -> bool:
        """Whether a stream has begun, and its last event has not come."""
        return any(assembler.is_open for assembler in self._assemblers.values())

    def content(self, text: str) -> dict[str, Any]:
        """Return the whole message. `text`: all of its text.

        Raises InvalidArgumentError if a stream has failed or ended early.
        """
        self._check_not_failed()
        message = {"role": "assistant", "content": text}
        if self.is_cut_off:
            raise InvalidArgumentError(
                "the stream has ended before its last event, so the answer is cut off. Ask again, or"
                " store what there is with finish(content)"
            )
        for assembler in self._assemblers.values():
            message |= well_formed(assembler.fields(text, self._before, self._after))
        return message

    def whole(self, text: str) -> str:
        """Return the complete characters of a chunk's text. Keep a trailing high surrogate for the next."""
        text = self._surrogate + text
        self._surrogate = text[-1] if "\ud800" <= text[-1:] <= "\udbff" else ""
        whole: str = well_formed(text.removesuffix(self._surrogate))
        return whole

    def _add_plain_text(self, text: str) -> str:
        if self._assemblers:
            self._after += text
        else:
            self._before += text
        return text

    def _check_not_failed(self) -> None:
        if self._failure is not None:
            raise InvalidArgumentError(
                f"the stream says that the model has failed: {self._failure:.500}", field="part"
            )


def _assembler_for(kind: str, chunk: Any) -> type[Assembler] | None:
    if isinstance(get(chunk, "choices"), list):
        return Completion
    if kind.startswith("response."):
        return Response
    if kind in anthropic.EVENTS:
        return anthropic.Blocks
    return langchain.LangChain if kind in langchain.ANSWERS else None


def _failure_in(kind: str, chunk: Any) -> str | None:
    """Return why the model has failed; None: this chunk does not say that it has."""
    choices = get(chunk, "choices")
    first = choices[0] if isinstance(choices, list) and choices else None
    error = get(chunk, "error") or get(chunk, "response", "error") or get(first, "error")
    has_failed = (
        kind in ("error", "response.error", "response.failed")
        or get(chunk, "response", "status") in ("failed", "cancelled")
        or get(first, "finish_reason") in ("error", "abort", "insufficient_system_resource")
        or (error and not kind)  # the error in another event is that of a tool, and the model goes on
    )
    if not has_failed:
        return None
    return str(get(error, "message") or error or get(chunk, "message") or "it gives no reason")
