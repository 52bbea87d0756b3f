"""Replays the most common calls of a typed job without their coroutines, which would take twice the time.

These functions take a call's arguments as they were given, and never raise. For anything unusual they return
`NOT_REPLAYED`, before they have changed anything. Then the context's method does the work, or raises.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FunctionType
from typing import Any

from raftstate.errors import RaftstateError
from raftstate.models.codec.shapes import result_shape
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.run.steps import JobSteps

NOT_REPLAYED: Any = object()
AtOnce = Callable[[JobSteps, tuple[Any, ...], dict[str, Any]], Any]

_PLAIN_OPTIONS = frozenset({"name", "timeout", "default"})
"""The options of `receive` that a replay has nothing to do for."""


def _step(steps: JobSteps, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if len(args) < 2 or type(args[0]) is not str or type(args[1]) is not FunctionType:
        return NOT_REPLAYED
    name = args[0]
    if steps.run.calls.tasks.is_shared:  # the step needs its fingerprint
        return NOT_REPLAYED
    try:
        encoded = steps.cached_result(name)
        if encoded is None:
            return NOT_REPLAYED
        shape = result_shape(args[1], args[2:], name, kwargs)
        if shape.has_validators:  # they must not run twice
            return NOT_REPLAYED
        result = shape.decode(encoded, name)
    except RaftstateError:
        return NOT_REPLAYED
    return result if steps.pass_call(name, "step") else NOT_REPLAYED


def _receive(steps: JobSteps, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if len(args) != 1 or type(args[0]) is not Topic or not kwargs.keys() <= _PLAIN_OPTIONS:
        return NOT_REPLAYED
    topic = args[0]
    name = kwargs.get("name", topic.name)
    try:
        wait = steps.cached_wait(name, "message") if type(name) is str else None
        encoded = None if wait is None else wait.noted_value
        if encoded is None or topic._shape.has_validators:
            return NOT_REPLAYED
        message = topic._shape.decode(encoded, name)
    except RaftstateError:
        return NOT_REPLAYED
    return message if steps.pass_call(name, "message") else NOT_REPLAYED


AT_ONCE: dict[str, AtOnce] = {"step": _step, "receive": _receive}
"""By the names of the context's methods."""
