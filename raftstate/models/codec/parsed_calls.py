"""Restores the `parsed_arguments` in answers of the `parse` methods of OpenAI's SDK.

The SDK annotates that field as `object`. Only the request's `pydantic_function_tool` knows its class.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftstate.models.codec.pydantic_models import is_model, is_model_class


def tool_classes(named: Mapping[str, object]) -> dict[str, Any]:
    """Return the classes of the tools among a call's named arguments, by the names of the tools."""
    tools = named.get("tools")
    found: dict[str, Any] = {}
    for tool in tools if isinstance(tools, list | tuple) else ():
        if isinstance(tool, dict):
            found |= tool_classes(tool)  # a namespace has further tools
            function = tool.get("function", tool)
            kind = getattr(function, "model", None)
            if isinstance(function, dict) and isinstance(kind, type) and is_model_class(kind):
                found[function["name"]] = kind
    return found


def parse_arguments(value: Any, classes: dict[str, Any]) -> None:
    """Give each call within an answer an instance of its tool's class, as the SDK has made it."""
    if isinstance(value, list):
        for each in value:
            parse_arguments(each, classes)
    elif is_model(value):
        fields = vars(value)
        if fields.get("parsed_arguments") is not None and fields.get("name") in classes:
            fields["parsed_arguments"] = classes[fields["name"]].model_validate_json(fields["arguments"])
        else:
            parse_arguments(list(fields.values()), classes)
