"""Lets a step store its changes to the `CapabilityState` of a run, as the framework's own engines do.

A step works on copies of the states with `tool_access="copy"`. The framework refuses it the other states.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from raftstate._util.private_names import PrivateNames, require

Changes = dict[str, tuple[Any, Any]]
"""For each changed state, its value before and after a step, as JSON data."""

_STATES = PrivateNames(
    "pydantic-ai-slim",
    "pydantic_ai._capability_state",
    "CapabilityStateWrite CapabilityStateValues.snapshot CapabilityStateValues.apply_writes",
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
def noting_changes() -> Iterator[Changes]:
    """Yield a dict, which gets the changes to the copies when the block ends without an error."""
    changes: Changes = {}
    if not require(_COPIES):
        yield changes
        return
    with import_module(_COPIES.module).recording_unit_side_effects() as effects:
        yield changes
    changes |= {key: (each.base, each.value) for key, each in effects.capability_state.items()}


def apply_changes(changes: Changes, ctx: Any) -> None:
    """Make a step's changes in the run. Raises `UserError` if others have changed such a state meanwhile."""
    if changes:
        write = import_module(_STATES.module).CapabilityStateWrite
        writes = {key: write(base=before, value=after) for key, (before, after) in changes.items()}
        ctx._run_state.apply_writes(ctx.root_capability, writes)
