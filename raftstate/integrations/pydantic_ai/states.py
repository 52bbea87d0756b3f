"""Lets a step store its changes to the `CapabilityState` of a run, as the framework's own engines do.

A step works on copies of the states with `tool_access="copy"`. The framework refuses it the other states.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from pydantic_ai.capabilities import WrapperCapability

from raftstate._util.private_names import PrivateNames, require

Writes = dict[str, Any]
"""For each state that a step has changed, the framework's record of its values before and after."""

_STATES = PrivateNames(
    "pydantic-ai-slim",
    "pydantic_ai._capability_state",
    "CapabilityStateWrite CapabilityStateValues.get CapabilityStateValues.snapshot"
    " CapabilityStateValues.apply_writes state_key _copy_states",
    words="_run_state",
    since="2.83.0",
)
_COPIES = PrivateNames(
    "pydantic-ai-slim",
    "pydantic_ai.durable_exec._toolset",
    "UnitCapabilityState recording_unit_side_effects",
    words="run_values capability_state",
    since="2.83.0",
)


def give_copies(own: Any) -> None:
    """Give a step's context copies of the states as they are now. Use it within `noting_changes`."""
    if not (require(_STATES) and require(_COPIES)) or own._run_state is None:
        return
    kind = import_module(_COPIES.module).UnitCapabilityState
    states = own._run_state
    values = states.snapshot()
    own._run_state = kind(values, "step", "job")
    if own.tool_manager is not None and own.tool_manager.ctx is not None:
        of_run = getattr(states, "run_values", states)  # the hooks of inner calls may use any state
        own.tool_manager.ctx._run_state = kind(values, "step", "job", run_values=of_run)


@contextmanager
def noting_changes() -> Iterator[Writes]:
    """Yield a dict, which gets the changes to the copies when the block ends without an error."""
    writes: Writes = {}
    if not require(_COPIES):
        yield writes
        return
    with import_module(_COPIES.module).recording_unit_side_effects() as effects:
        yield writes
    writes |= effects.capability_state


def dump_states(writes: Writes) -> dict[str, str]:
    """Return each new value as JSON. Pydantic would turn an infinite number into null."""
    return {key: json.dumps(each.value) for key, each in writes.items()}


def set_states(values: dict[str, str], writes: Writes, ctx: Any) -> None:
    """Give the run the states that a step has stored.

    `writes`: those of a step that has just run. Then this raises `UserError` if others have changed such a
    state meanwhile. A replay has none, because its hooks may have given a state another earlier value.
    """
    for stored_key, text in values.items():
        root, key = _find(stored_key, ctx)
        base = writes[key].base if key in writes else ctx._run_state.snapshot().get(key)
        write = import_module(_STATES.module).CapabilityStateWrite(base=base, value=json.loads(text))
        ctx._run_state.apply_writes(root, {key: write})


def _find(stored_key: str, ctx: Any) -> tuple[Any, str]:
    """Return a capability that has a stored state, and the state's present key.

    A state is found by its capability's id and its attribute. The class only decides between several such.
    """
    framework = import_module(_STATES.module)
    found: dict[str, tuple[Any, Any]] = {}
    for capability in _capabilities(ctx):
        for state in framework._copy_states(type(capability)):
            key = framework.state_key(capability, state)
            if _without_class(key) == _without_class(stored_key):
                found.setdefault(key, (capability, state))
    if not found:
        return ctx.root_capability, stored_key  # the framework may know it, or else explains the mistake
    key = stored_key if stored_key in found else next(iter(found))
    ctx._run_state.get(*found[key])  # a snapshot has only the states that were read
    return found[key][0], key


def _capabilities(ctx: Any) -> Iterator[Any]:
    """Yield the capabilities of the run and of its agent, and those that they wrap."""
    pending: list[Any] = []
    ctx.root_capability.apply(pending.append)
    if ctx.agent is not None:  # `for_run` may have replaced one whose state a tool uses
        ctx.agent.root_capability.apply(pending.append)
    while pending:
        capability = pending.pop(0)
        yield capability
        if isinstance(capability, WrapperCapability):
            capability.wrapped.apply(pending.append)


def _without_class(key: str) -> str:
    """Turn "id:Class.attribute" into "id:attribute". A capability without an id has only its class."""
    id, colon, label = key.rpartition(":")
    return f"{id}:{label.rpartition('.')[2]}" if colon else key
