"""Asks a model for a stream, and returns the answer that `get_response` would have given."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, cast

from agents import ModelBehaviorError, ModelResponse, Usage
from agents.models.fake_id import normalize_response_id
from agents.usage import deserialize_usage

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.model_errors import is_refusal
from raftstate.integrations._shared.agents.run import Write
from raftstate.integrations._shared.agents.servers import NoEndMarkError, Server, server_of
from raftstate.models.base.steps.running import log

POSITIONAL = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
    "tracing",
)
"""The SDK gives these to `stream_response` by position, so a model may give them other names."""
_LAST_EVENTS = "response.completed", "response.failed", "response.incomplete", "response.error", "error"
_END_WAIT_S = 5.0
"""How long a stream may stay open after it has sent a failure."""
_FETCH = (
    PrivateNames("openai-agents", "agents.models.openai_chatcompletions", words="_fetch_response"),
    PrivateNames("openai-agents", "agents.extensions.models.litellm_model", words="_fetch_response"),
    PrivateNames("openai-agents", "agents.extensions.models.any_llm_model", words="_fetch_chat_response"),
)
"""The modules of the models for Chat Completions, and the method that returns a response with its chunks.

The SDK's events don't say whether a chunk has had a `finish_reason`, so we read the chunks there.
"""
_CLIENT = PrivateNames("openai-agents", "agents.models.openai_chatcompletions", words="_client")
_DECISION = PrivateNames("openai-agents", "agents.models.interface", words="_agents_control rejected")
"""A model notes on a stream's last event whether the turn goes on, has paused, or has failed."""


def server_for(model: Any) -> Server:
    """Return what we know of a model's server."""
    for names in (_CLIENT, _DECISION, *_FETCH):
        require(names)
    url = getattr(getattr(model, "_client", model), "base_url", "")
    return server_of(str(getattr(model, "model", "")), f"{type(model).__qualname__} {url}")


async def streamed(model: Any, request: dict[str, Any], write: Write) -> Any:
    """Return the `ModelResponse` of a stream. Raises NoEndMarkError if it may be cut off."""
    if not _fetch_method(type(model)):
        return await _read(model, request, write)
    server = server_for(model)
    settings = request["model_settings"]
    user_has_chosen = settings.include_usage is not None or any(
        "stream_options" in (each or ()) for each in (settings.extra_args, settings.extra_body)
    )
    if user_has_chosen or server.refuses_usage:
        return await _read_chunks(model, request, write)
    # The SDK asks only OpenAI itself for the usage of a stream.
    with_usage = request | {"model_settings": replace(settings, include_usage=True)}
    try:
        answer = await _read_chunks(model, with_usage, write)
    except Exception as error:
        if not is_refusal(error):
            raise
        names_option = re.search("stream.?options|include.?usage", str(error), re.IGNORECASE) is not None
    else:
        server.note_usage_accepted()
        return answer
    answer = await _read_chunks(model, request, write)
    server.note_usage_refused(names_option=names_option)
    if not answer.usage.total_tokens:
        log.warning("the model %r counts no tokens in a stream; to get them, pass stream=False", server.name)
    return answer


async def _read(model: Any, request: dict[str, Any], write: Write) -> Any:
    """Read a stream to its end, pass its text to `write`, and return the `ModelResponse`."""
    items = []
    last = None
    named = dict(request)
    async with aclosing(model.stream_response(*[named.pop(each) for each in POSITIONAL], **named)) as events:
        async for event in events:
            if event.type == "response.output_text.delta":
                await write(event.delta)
            elif event.type == "response.output_item.done":
                items.append(event.item)  # some servers leave the items out of the last event
            elif _is_answer(event):
                last = event
            elif event.type in _LAST_EVENTS:
                raise await _error_after(event, events)
    if last is None:
        raise NoEndMarkError
    response = last.response
    usage = deserialize_usage(response.usage.to_dict(warnings=False)) if response.usage else Usage()
    usage.requests = 1
    return ModelResponse(
        response.output or items,
        usage,
        normalize_response_id(response.id),
        end_turn=_decision(last, "end_turn"),
        checkpoint_reason=_decision(last, "checkpoint_reason"),
    )


def _is_answer(event: Any) -> bool:
    """Return whether an event has the whole answer. A pause counts as one."""
    if event.type == "response.incomplete":
        return bool(_decision(event, "checkpoint_reason"))
    return event.type == "response.completed" and not _decision(event, "rejected")


def _decision(event: Any, name: str) -> Any:
    """Return a field of the model's decision about the turn; None: it has made none."""
    return getattr(getattr(event, "_agents_control", None), name, None)


async def _error_after(failure: Any, events: AsyncIterator[Any]) -> Exception:
    """Return the error for a stream that has sent a failure."""
    response = getattr(failure, "response", None)
    cause = (response.error or response.incomplete_details) if response else failure
    error = ModelBehaviorError(f"the model's stream has ended with {failure.type}: {cause}")
    try:
        # If we read on, the SDK's own model raises the same error as without a stream.
        with suppress(TimeoutError):
            async with asyncio.timeout(_END_WAIT_S):
                async for _ in events:
                    pass
    except ModelBehaviorError as own:
        error = own
    error.code = getattr(cause, "code", None)  # tells whether to ask again
    return cast(Exception, error)


# ---- Chat Completions


@dataclass
class _Chunks:
    """Wraps a stream of chunks. `is_cut_off`: it has ended, and no chunk has had a `finish_reason`."""

    stream: Any = None
    is_cut_off: bool = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)

    async def __aiter__(self) -> AsyncIterator[Any]:
        has_end_mark = False
        async for chunk in self.stream:
            has_end_mark |= any(each.finish_reason for each in chunk.choices or ())
            yield chunk
        self.is_cut_off = not has_end_mark


async def _read_chunks(model: Any, request: dict[str, Any], write: Write) -> Any:
    """Like `_read`, on a twin of the model that shows us whether its chunks had an end mark."""
    kind: Any = type(model)
    watched: Any = object.__new__(_watching(kind))
    watched.__dict__ = vars(model)  # shared, so that a model with state of its own keeps its changes
    chunks = _Chunks()
    watched.raftstate_chunks = chunks
    try:
        answer = await _read(watched, request, write)
    except ModelBehaviorError as error:
        if chunks.is_cut_off:
            raise NoEndMarkError from error
        raise
    if chunks.is_cut_off:
        raise NoEndMarkError
    return answer


def _fetch_method(kind: type) -> str | None:
    """Return the name of a model's method in `_FETCH`; None: it is another kind of model."""
    modules = {base.__module__ for base in kind.__mro__}
    return next((names.words for names in _FETCH if names.module in modules), None)


@lru_cache(maxsize=128)
def _watching(kind: type) -> type:
    """Return a subclass of a model's class that passes its chunks through `raftstate_chunks`."""
    method = _fetch_method(kind)
    assert method is not None

    async def fetch(self: Any, *args: Any, **options: Any) -> Any:
        fetched = await getattr(kind, method)(self, *args, **options)
        if not isinstance(fetched, tuple):  # a subclass may make an unstreamed request, too
            return fetched
        response, self.raftstate_chunks.stream = fetched
        return response, self.raftstate_chunks

    return type(kind.__name__, (kind,), {"__slots__": ("raftstate_chunks",), method: fetch})
