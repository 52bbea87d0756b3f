"""Takes the arguments out of a request, and checks them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeVar
from urllib.parse import parse_qsl

import msgspec
from starlette.requests import Request

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec.nesting import too_deep

S = TypeVar("S", bound=msgspec.Struct)

BODY_BYTES_MAX = 1 << 20
_FIELD = re.compile(r"(?:\$\.|field `)(\w+)")


class Input(NamedTuple):
    """A field of a form.

    `example`: a required JSON input begins with it, and other inputs show it while they are empty.
    `choices`: the values of a choice, each with its words.
    """

    field: str
    label: str
    kind: Literal["line", "text", "json", "number", "choice"] = "line"
    is_required: bool = True
    example: str = ""
    choices: tuple[tuple[str, str], ...] = ()


def checked(given: Mapping[str, Any], kind: type[S]) -> S:
    """Return arguments as a Struct. Numbers may be text. Raises InvalidArgumentError."""
    try:
        return msgspec.convert(given, kind, strict=False)
    except msgspec.ValidationError as error:
        field = _FIELD.search(str(error))
        names = ", ".join(kind.__struct_fields__) or "none"
        raise InvalidArgumentError(
            f"{error}. The arguments are: {names}", field=field[1] if field else ""
        ) from None


def in_query(request: Request) -> dict[str, Any]:
    """Return the arguments in the URL. A form sends its empty fields, too; these are left out."""
    return {name: value for name, value in request.query_params.items() if value}


async def in_form(request: Request) -> dict[str, Any]:
    """Return the fields of a form that are not empty."""
    text = (await _body(request)).decode(errors="replace")
    return {name: value.replace("\r\n", "\n") for name, value in parse_qsl(text)}


async def in_json(request: Request) -> dict[str, Any]:
    """Return the arguments in a JSON body."""
    found = from_json(await _body(request), "the body")
    if not isinstance(found, dict):
        raise InvalidArgumentError("the body must be a JSON object with the arguments")
    return found


def from_json(text: str | bytes, what: str) -> Any:
    """Decode JSON that a visitor has sent. Raises InvalidArgumentError."""
    try:
        return msgspec.json.decode(text)
    except RecursionError:
        raise InvalidArgumentError(too_deep(what)) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgumentError(f"{what} must be JSON: {error}") from None


async def _body(request: Request) -> bytes:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > BODY_BYTES_MAX:
            raise InvalidArgumentError(
                f"a request has at most {BODY_BYTES_MAX:,} bytes; use a client for larger data"
            )
    return bytes(body)
