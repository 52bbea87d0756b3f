"""Serves the two services that need no token, health checks and reflection.

gRPC keeps up to 20 MiB of a request while it arrives, whoever sends it. These requests are tiny, and arrive
at once. So only a few may be arriving at a time, and one more ends the oldest of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import grpc

ARRIVING_MAX = 8


class PublicServices(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """The handlers of these services. Give this to gRPC's generated functions in place of the server."""

    def __init__(self) -> None:
        self._handlers: list[grpc.GenericRpcHandler] = []
        self._arriving: dict[asyncio.Timeout, None] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """See `grpc.aio.Server`."""
        self._handlers += handlers

    def add_registered_method_handlers(self, _service: str, _handlers: object) -> None:
        """See `grpc.aio.Server`, which ignores them, too."""

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """See `grpc.GenericRpcHandler`."""
        found = (handlers.service(details) for handlers in self._handlers)
        inner = next(filter(None, found), None)
        if inner is None:
            return None

        async def run(_requests: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            requests = self._requests(inner.request_deserializer, context)
            if inner.stream_stream is not None:
                async for response in inner.stream_stream(requests, context):
                    await context.write(response)
                return
            async for request in requests:
                response = await (inner.unary_unary or inner.unary_stream)(request, context)
                if response is not None:  # otherwise the method has written its responses
                    await context.write(response)
                return

        return grpc.stream_stream_rpc_method_handler(run, response_serializer=inner.response_serializer)

    async def _requests(
        self, parse: Callable[[bytes], object], context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[object]:
        while True:
            if len(self._arriving) >= ARRIVING_MAX:
                oldest = next(iter(self._arriving))
                del self._arriving[oldest]
                oldest.reschedule(0)
            try:
                async with asyncio.timeout(None) as arriving:
                    self._arriving[arriving] = None
                    raw: Any = await context.read()
            except TimeoutError:
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests arrive at once")
            finally:
                self._arriving.pop(arriving, None)
            if raw is grpc.aio.EOF:
                return
            yield parse(raw)
