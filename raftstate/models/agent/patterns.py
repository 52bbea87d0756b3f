"""Makes jsonschema match the patterns in an agent's schema as Pydantic does.

Python's `re` lacks classes such as \\p{L}, and its `$` also matches before a final line feed. Pydantic's
engine lacks look-arounds and back-references, so `re` gets the patterns that have these.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any

from pydantic_core import SchemaError, SchemaValidator, core_schema


@lru_cache(maxsize=512)
def matcher(pattern: str) -> Callable[[str], object]:
    """Return a function that says whether a text has a match. Raises `re.error`."""
    try:
        return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python
    except SchemaError:
        return re.compile(re.sub(r"\(\?<(?=\w)", "(?P<", pattern)).search


def with_patterns(kind: Any) -> Any:
    """Return a validator class of jsonschema that matches by `matcher`."""
    from jsonschema import ValidationError, validators

    def pattern(_validator: Any, wanted: str, value: object, _schema: Any) -> Iterator[Any]:
        if isinstance(value, str) and not matcher(wanted)(value):
            yield ValidationError(f"{value!r} does not match {wanted!r}")

    names = kind.VALIDATORS.keys() & {"patternProperties", "additionalProperties", "unevaluatedProperties"}
    keywords = {name: partial(_by_names, name, kind.VALIDATORS[name]) for name in names}
    return validators.extend(kind, keywords | {"pattern": pattern})


def _by_names(keyword: str, check: Any, validator: Any, _wanted: Any, value: Any, schema: Any) -> Any:
    """Run jsonschema's own check, with the names that match in place of the patterns."""
    patterns = schema.get("patternProperties")
    if isinstance(value, dict) and patterns:
        found = {name: [part for text, part in patterns.items() if matcher(text)(name)] for name in value}
        exact = {rf"^{re.escape(name)}\Z": {"allOf": parts} for name, parts in found.items() if parts}
        schema = {**schema, "patternProperties": exact}
    return check(validator, schema[keyword], value, schema)
