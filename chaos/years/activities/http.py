"""A client for HTTP that uses each connection once, and can hang up in the middle of a stream."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping


async def request(
    address: str,
    path: str,
    body: str | None = None,
    *,
    headers: Mapping[str, str] | None = None,
    until: bytes = b"",
    status: int = 200,
) -> bytes:
    """Send a GET, or a POST with a body, and return the answer with its head.

    `until`: hang up once this has arrived. Raises `OSError` unless the answer has this `status`.
    """
    host, _, port = address.rpartition(":")
    data = (body or "").encode()
    fields = {"Host": address, "Connection": "close", "Content-Length": len(data), **(headers or {})}
    lines = [
        f"{'GET' if body is None else 'POST'} {path} HTTP/1.1",
        *map("{0[0]}: {0[1]}".format, fields.items()),
    ]
    reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 22)
    try:
        writer.write("\r\n".join([*lines, "", ""]).encode() + data)
        answer = await (reader.readuntil(until) if until else reader.read())
    except asyncio.IncompleteReadError as error:
        raise OSError(f"{path} ended early: {error.partial[:30]!r} ... {error.partial[-200:]!r}") from None
    finally:
        writer.close()
    if not answer.startswith(b"HTTP/1.1 %d" % status):
        raise OSError(f"{path} answered {answer[:30]!r} ... {answer[-200:]!r}")
    return answer
