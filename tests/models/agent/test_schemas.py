"""Patterns and formats of JSON Schema, for programs that lack the agent's class."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

import pytest

from raftstate import InvalidArgumentError
from raftstate.models.agent.data import check_and_encode, instance_of, schema_of
from raftstate.models.codec import codec


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"pattern": r"^\p{L}+$"}, "Zoë", "Zoë\n"),
        ({"pattern": r"^(?!x)(?<first>.)"}, "a", "x"),
        ({"patternProperties": {r"^\p{Lu}": {"type": "integer"}}}, {"É": 1, "e": ""}, {"É": ""}),
        ({"patternProperties": {r"^\p{Lu}": {}}, "additionalProperties": False}, {"É": 1}, {"e": 1}),
        ({"format": "duration"}, "P1Y2M", "a week"),
        ({"format": "date-time"}, "2026-01-12T09:30", "2026-01-12"),
    ],
)
def test_patterns_and_formats_are_read_as_pydantic_does(schema, valid, invalid):
    check_and_encode(valid, None, schema_of(schema))
    with pytest.raises(InvalidArgumentError, match="does not fit"):
        check_and_encode(invalid, None, schema_of(schema))


def test_a_class_reads_what_its_schema_has_accepted():
    @dataclass
    class Loan:
        time: timedelta

    stored = check_and_encode({"time": "P2W"}, None, schema_of(Loan))
    assert instance_of(codec.decode(stored), Loan) == Loan(timedelta(weeks=2))
