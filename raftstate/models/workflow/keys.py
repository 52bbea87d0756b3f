"""Builds the keys of a workflow that several modules or tools need. Each begins with the workflow's prefix.

    ("workflow", name, "owner")         the claim of the worker that runs it, not its `owner=`
    ("workflow", name, "step", step)    a step's result; see `steps`
    ("workflow", name, "ended")         its deletion has begun; see `deletion`

`rows` has the keys of checkpoints, and `runs` those of runs. `payments` has some more.
"""

from __future__ import annotations

from raftstate.models.base.arguments import name_component
from raftstate.models.base.tuples import Element, pack, prefix_range

Prefix = tuple[Element, ...]


def prefix_of(name: str) -> Prefix:
    """Return the first elements of a workflow's keys. Raises InvalidArgumentError."""
    return ("workflow", name_component(name))


def claim_key(prefix: Prefix) -> bytes:
    """Return the key of a workflow's claim."""
    return pack((*prefix, "owner"))


def step_span(prefix: Prefix) -> tuple[bytes, bytes]:
    """Return [start, end) of the results of a workflow's steps."""
    return prefix_range((*prefix, "step"))


def attempt_span(prefix: Prefix) -> tuple[bytes, bytes]:
    """Return [start, end) of the failed attempts of a workflow's steps."""
    return prefix_range((*prefix, "step attempt"))


def steps_and_attempts(prefix: Prefix) -> tuple[bytes, bytes]:
    """Return [start, end) of all that a workflow's steps have stored."""
    return step_span(prefix)[0], attempt_span(prefix)[1]


def attempts_from(prefix: Prefix, ended_ms: int) -> bytes:
    """Return the key at which the failed attempts of a moment begin."""
    return pack((*prefix, "step attempt", ended_ms))


def ended_key(prefix: Prefix) -> bytes:
    """Return the key that exists while a workflow is being deleted."""
    return pack((*prefix, "ended"))
