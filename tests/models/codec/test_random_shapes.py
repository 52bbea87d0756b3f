"""Random values of random annotated types come back, also by way of JSON."""

from __future__ import annotations

import json

import jsonschema
import msgspec
import pytest
from hypothesis import HealthCheck, given, settings

from raftstate.models.codec import codec
from raftstate.models.codec.shapes import shape_of
from tests.support.annotated import annotated_values, classes_of


@pytest.mark.gate
@settings(
    max_examples=250,
    derandomize=True,
    deadline=None,
    database=None,
    suppress_health_check=[*HealthCheck],
)
@given(annotated_values())
def test_a_value_comes_back_equal_with_its_classes_and_its_json_fits_the_schema(drawn):
    hint, value = drawn
    shape = shape_of(hint, "the value")

    raw = shape.encode(value, "the value")
    back = shape.decode(raw, "the value")

    assert back == value
    assert classes_of(back) == classes_of(value)
    text = msgspec.json.encode(codec.decode(raw))
    if "inf" not in repr(value):  # JSON has no infinity
        jsonschema.Draft202012Validator(shape.json_schema() or {}).validate(json.loads(text))
        shape.convert(json.loads(text), "the answer")
