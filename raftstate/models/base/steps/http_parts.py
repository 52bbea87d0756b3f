"""Stands in for the HTTP response or request of a stored error, as far as handlers commonly read it.

httpx, requests and the clients that are built on them hang these objects on their errors.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from raftstate.models.base.failures import escape_surrogates

_FIELDS = (
    *("status_code", "status", "reason", "reason_phrase", "method", "encoding"),
    *("ok", "is_success", "is_redirect", "is_error", "is_client_error", "is_server_error"),
)
SECRET_HEADERS = {"authorization", "proxy-authorization", "cookie", "set-cookie"}
_HEADER_LENGTH_MAX = 200
_LEFT_OUT = "(not stored)"


class Headers(Mapping[str, str]):
    """Headers, whose names ignore case."""

    def __init__(self, pairs: dict[str, str]) -> None:
        self._pairs = pairs

    def __getitem__(self, name: str) -> str:
        if self._pairs[name.lower()] == _LEFT_OUT:  # no KeyError, which `get` would turn into None
            raise LookupError(f"this error was stored without its header {name!r}, which is secret or long")
        return self._pairs[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return (name for name, value in self._pairs.items() if value != _LEFT_OUT)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __repr__(self) -> str:
        return repr(self._pairs)


def headers_in(headers: Any) -> dict[str, str] | None:
    """Return the headers to store, without secret or long values; None: the object has no `items`."""
    if not callable(getattr(type(headers), "items", None)):
        return None
    items = (headers._pairs if isinstance(headers, Headers) else headers).items()
    pairs = {_text(name).lower(): _text(value) for name, value in items}
    left_out = [name for name in pairs if name in SECRET_HEADERS or len(pairs[name]) > _HEADER_LENGTH_MAX]
    return pairs | dict.fromkeys(left_out, _LEFT_OUT)


class HttpPart(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored form of a response or a request. A request's headers and body may hold secrets, so
    they are left out.
    """

    fields: dict[str, int | bool | str]
    is_true: bool = True
    headers: dict[str, str] | None = None
    body: bytes | None = None

    @classmethod
    def of(cls, value: Any, body_bytes_max: int) -> HttpPart | None:
        """Return what is stored of an object; None: it is neither a response nor a request."""
        is_response = any(isinstance(_read(value, name), int) for name in ("status_code", "status"))
        url = _read(value, "url")
        if not is_response and (url is None or not isinstance(_read(value, "method"), str)):
            return None
        found = {name: _read(value, name) for name in _FIELDS} | {"url": url and str(url)}
        fields: dict[str, int | str] = {name: each for name, each in found.items() if isinstance(each, int)}
        fields |= {name: _text(each) for name, each in found.items() if isinstance(each, str)}
        if not is_response:
            return cls(fields)
        # Only a body that was read already: `content` would wait for the network.
        body = _read(value, "_content")
        body = body if isinstance(body, bytes) and len(body) <= body_bytes_max else None
        return cls(fields, bool(value), headers_in(_read(value, "headers")), body)


def _text(value: object) -> str:
    return escape_surrogates(str(value))


def _read(value: object, name: str) -> Any:
    with suppress(Exception):  # a property may refuse, such as the URL of a response without a request
        return getattr(value, name)
    return None


class StoredHttp:
    """The response or request of an error that a job has stored."""

    def __init__(self, part: HttpPart) -> None:
        self._is_true = part.is_true
        vars(self).update(part.fields)
        if part.headers is not None:
            self.headers = Headers(part.headers)
        if part.body is not None:
            self.content = part.body
            self._content = part.body
            try:
                self.text = part.body.decode(str(part.fields.get("encoding", "utf-8")), errors="replace")
            except LookupError:
                self.text = part.body.decode(errors="replace")

    def json(self) -> Any:
        """Return the body, parsed."""
        return json.loads(self.content)

    def __bool__(self) -> bool:
        return self._is_true

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"this error was stored, and its response or request has no {name!r} any more; read that within"
            " the step, and raise an error that has it as plain data"
        )
