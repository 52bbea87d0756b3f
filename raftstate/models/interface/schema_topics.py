"""Makes topics for a framework that describes an answer by a JSON Schema, and not by a type."""

from __future__ import annotations

import json
from typing import Any

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.agent.data import validator_of
from raftstate.models.codec.shapes import Shape
from raftstate.models.queue.definition import Topic


class _BySchema(Shape):
    def __init__(self, schema: str) -> None:
        self._schema = schema

    def convert(self, plain: object, what: str) -> Any:
        from jsonschema.exceptions import best_match  # here, because it takes long

        value = super().convert(plain, what)
        validator = validator_of(self._schema.encode())
        error = best_match(validator.iter_errors(msgspec.to_builtins(value, str_keys=True)))
        if error is not None:
            raise InvalidArgumentError(
                f"{what} does not fit its schema: {error.message:.300} - at `{error.json_path}`"
            )
        return value

    def json_schema(self) -> dict[str, Any] | None:
        return json.loads(self._schema) or None


def topic_with_schema(name: str, schema: str) -> Topic[Any]:
    """Return a topic whose messages are plain data that fit a schema."""
    topic: Topic[Any] = Topic(name, Any)
    topic._shape = _BySchema(schema)
    return topic
