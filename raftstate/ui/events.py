"""A response with server-sent events.

Starlette's own streams run in a cancel scope of anyio, which interrupts every later `await` as well. A watch
could not be closed there. So this uses tasks of asyncio.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import NamedTuple

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raftstate._util.tasks import cancel_all
from raftstate.errors import RaftstateError
from raftstate.ui.failures import failure_of

_HEARTBEAT_S = 5.0
_RETRY = b"retry: 1000\n\n"
"""A browser connects again after so many ms."""

as_json = msgspec.json.Encoder(enc_hook=str).encode


class Sent(NamedTuple):
    """An event. `data` is sent as JSON. A browser sends the last `id` back when it connects again."""

    data: object
    id: str | None = None


class EventStream(Response):
    """Sends events until the reader leaves. The last event is "end", or "failure" after an error.

    Args:
        events: what to send.
        check: raises if the reader may not read on. It is called before each event, and every few seconds.
        closing: is set when the server ends.
    """

    media_type = "text/event-stream"

    def __init__(
        self, events: AsyncGenerator[Sent], check: Callable[[], Awaitable[object]], closing: asyncio.Event
    ) -> None:
        self.status_code = 200
        self.init_headers({"X-Accel-Buffering": "no"})  # nginx would hold the events back
        self._events = events
        self._check = check
        self._closing = closing

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""

        async def write(text: bytes) -> None:
            await send({"type": "http.response.body", "body": text, "more_body": True})

        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        await write(_RETRY)
        parts = (
            self._send_events(write),
            self._send_heartbeats(write),
            _wait_for_disconnect(receive),
            self._closing.wait(),
        )
        tasks = [asyncio.ensure_future(part) for part in parts]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        except RaftstateError as error:
            await write(_failure(error))
        finally:
            await cancel_all(tasks)
        await send({"type": "http.response.body"})

    async def _send_events(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        async with aclosing(self._events):
            async for event in self._events:
                await self._check()
                id = b"" if event.id is None else b"id: %b\n" % event.id.encode()
                await write(b"%bdata: %b\n\n" % (id, as_json(event.data)))
        await write(b"event: end\ndata: null\n\n")

    async def _send_heartbeats(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Keep proxies from closing a quiet stream."""
        while True:
            await asyncio.sleep(_HEARTBEAT_S)
            await self._check()
            await write(b":\n\n")


def only_failure(error: RaftstateError) -> Response:
    """Return a stream that ends with "failure" at once."""
    return Response(_RETRY + _failure(error), media_type=EventStream.media_type)


def _failure(error: RaftstateError) -> bytes:
    return b"event: failure\ndata: %b\n\n" % as_json(failure_of(error))


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
