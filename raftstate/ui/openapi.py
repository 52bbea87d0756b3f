"""The OpenAPI document, made from the rows of `routes`: their types and their docstrings."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple, get_type_hints

import msgspec

import raftstate
from raftstate.models import Message, Part, Update
from raftstate.ui.failures import Failure
from raftstate.ui.guard import TOKEN_HEADER
from raftstate.ui.routes import FOLLOWS, STEPS, VIEWS, WRITES, arguments_of
from raftstate.ui.views.actions import Plan
from raftstate.ui.views.audit_log import Note
from raftstate.ui.views.keys import Change

_REF = "#/components/schemas/{name}"
_JSON = "application/json"
_EVENTS = "text/event-stream"


class Me(msgspec.Struct, frozen=True):
    """The caller. `rights`: null if the cluster is open.

    A POST without `Authorization` needs `page_token` in the header X-Page-Token.
    """

    name: str
    rights: list[str] | None
    page_token: str


class _Call(NamedTuple):
    method: str
    path: str
    text: str
    arguments: Any
    result: Any
    media_type: str = _JSON


def _calls() -> Iterator[_Call]:
    yield _Call("get", "me", "Say who you are, and what you may do.", msgspec.defstruct("Nothing", []), Me)
    for name, (read, _, _) in VIEWS.items():
        yield _Call("get", name, _text(read), arguments_of(read), get_type_hints(read)["return"])
    for name, step in STEPS.items():
        yield _Call("get", name, "Say what a POST with these arguments would do.", step, Plan)
        yield _Call("post", name, _text(step), step, Note)
    for name, write in WRITES.items():
        yield _Call("post", name, _text(write), arguments_of(write), get_type_hints(write)["return"])
    for name, follow in FOLLOWS.items():
        yield _Call("get", f"follow/{name}", _text(follow), arguments_of(follow), Update, _EVENTS)


def _text(obj: object) -> str:
    return " ".join((inspect.getdoc(obj) or "").split())


@cache
def document() -> dict[str, Any]:
    """Return the document."""
    calls = list(_calls())
    # The last three are the data of updates.
    types = [Failure, *(call.result for call in calls), Message, Part, Change]
    (failure, *results), schemas = msgspec.json.schema_components(types, ref_template=_REF)
    paths: dict[str, dict[str, Any]] = {}
    for call, result in zip(calls, results, strict=False):
        paths.setdefault(f"/api/{call.path}", {})[call.method] = {
            "operationId": f"{call.method}_{call.path.replace('/', '_')}",
            "description": call.text,
            **_arguments(call),
            "responses": {
                "200": {"description": "Done.", "content": {call.media_type: {"schema": result}}},
                "default": {"description": "Refused, or failed.", "content": {_JSON: {"schema": failure}}},
            },
            "security": [{"token": []}, {"page": []} if call.method == "post" else {}],
        }
    ways = {
        "token": {"type": "http", "scheme": "bearer"},
        "page": {"type": "apiKey", "in": "header", "name": TOKEN_HEADER},
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftstate", "version": raftstate.__version__},
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": ways},
    }


def _arguments(call: _Call) -> dict[str, Any]:
    [schema] = msgspec.json.schema_components([call.arguments])[1].values()
    if call.method == "post":
        return {"requestBody": {"required": True, "content": {_JSON: {"schema": schema}}}}
    return {
        "parameters": [
            {"name": name, "in": "query", "required": name in schema["required"], "schema": each}
            for name, each in schema["properties"].items()
        ]
    }
