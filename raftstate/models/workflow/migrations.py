"""Brings states saved by earlier versions of a program up to date.

Each checkpoint records how many migrations its state has been through. Reading it applies the rest. The
stored checkpoint does not change.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from raftstate.models.codec import codec
from raftstate.models.codec.migrations import Migrations, check_schema
from raftstate.models.codec.type_notes import Noted, after_change, overlay, split
from raftstate.models.workflow.rows import Loaded


def schema_of(loaded: Loaded | None) -> int:
    """Return how many migrations a saved state has been through."""
    return 0 if loaded is None else loaded.record.schema


def state_in(
    loaded: Loaded,
    migrations: Migrations | None,
    type: Any = Any,
    keys: Collection[codec.Key] | None = None,
) -> Any:
    """Return the state of a checkpoint.

    Args:
        loaded: the checkpoint.
        migrations: all migrations, oldest first; None: return the state as saved.
        type: see `codec.decode`.
        keys: see `codec.decode`.

    Raises:
        FailedPreconditionError: the state has been through more migrations than these.
    """
    schema = schema_of(loaded)
    if migrations is None or schema == len(migrations):
        return codec.decode(loaded.state, type, keys)
    check_schema(f"checkpoint {loaded.checkpoint.id}", schema, migrations, "its state")
    state = codec.decode(loaded.state)
    for migrate in migrations[schema:]:
        state = migrate(state)
    new, own = split(codec.decode_noted(codec.add_notes(state, codec.encode(state)), keys))
    kept = own if type is Any else after_change(codec.decode_noted(loaded.state), new).note
    return new if type is Any else codec.convert(Noted(new, overlay(kept, own)), type)
