"""Checks a person's answer to a job's question by the question's JSON Schema, before it is sent."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models import Wait
from raftstate.models.agent.data import validator_of


def typed_wait(waits: Iterable[Wait], topic: str) -> Wait | None:
    """Return the wait that a message of this topic would end, if its answers have a type."""
    wait = next((each for each in waits if each.topic == topic), None)
    return wait if wait is not None and wait.schema is not None else None


def check_answer(wait: Wait | None, answer: object) -> None:
    """Raise InvalidArgumentError, which names the field, unless an answer fits a wait.

    Every answer passes with a schema that can't be used. The job checks it, too.
    """
    if wait is None or wait.schema is None:
        return
    if (error := _best_error(wait.schema, answer)) is not None:
        where = error.json_path.removeprefix("$").removeprefix(".")
        what = f"the answer's field {where!r:.200}" if where else "the answer"
        raise InvalidArgumentError(
            f"{what} does not fit the question: {error.message:.300}. Nothing was sent", field="data"
        )


def _best_error(schema: dict[str, Any], answer: object) -> Any:
    from jsonschema.exceptions import best_match
    from referencing.exceptions import Unresolvable

    try:
        validator = validator_of(json.dumps(schema).encode())
        return best_match(validator.iter_errors(msgspec.to_builtins(answer, str_keys=True)))
    except (InvalidArgumentError, Unresolvable, re.error, RecursionError):
        return None
