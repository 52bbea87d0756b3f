"""Serves the two services that need no token, health checks and reflection.

gRPC keeps up to 20 MiB of a request while it arrives, whoever sends it. These requests are tiny, and arrive
at once. So only a few may be arriving for long, and one more soon ends the oldest of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from functools import partial
from typing import Any, NoReturn

import grpc
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health, health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from raftstate.server.rpc.port.core import Call
from raftstate.server.rpc.port.serving import Handler

ARRIVING_MAX = 8
ARRIVING_S = 0.05
"""The oldest request gets this much longer. Many calls may begin in one turn of the loop, and their requests
are read in the next.
"""


class _AbortError(Exception):
    """Ends a call with a status."""

    def __init__(self, status: grpc.StatusCode, details: str = "") -> None:
        super().__init__(details)
        self.status = status


class _Context:
    """The part of grpc's `ServicerContext` that its servicer of health checks uses."""

    def __init__(self, call: Call) -> None:
        self._call = call

    async def write(self, message: Message) -> None:
        await self._call.write(message.SerializeToString())

    async def abort(self, status: grpc.StatusCode, details: str = "") -> NoReturn:
        raise _AbortError(status, details)


class PublicServices:
    """The handlers of these services. `services`: the full names of the node's own, for reflection."""

    def __init__(self, services: Iterable[str]) -> None:
        self.health = health.aio.HealthServicer()
        self._reflection = reflection.aio.ReflectionServicer(
            (*services, health.SERVICE_NAME, reflection.SERVICE_NAME)
        )
        self._arriving: dict[asyncio.Timeout, None] = {}
        check, watch = (
            partial(self._ask_health, self.health.Check),
            partial(self._ask_health, self.health.Watch),
        )
        self.handlers: dict[str, Handler] = {
            f"/{health.SERVICE_NAME}/Check": partial(_serve, check),
            f"/{health.SERVICE_NAME}/Watch": partial(_serve, watch),
            f"/{reflection.SERVICE_NAME}/ServerReflectionInfo": partial(_serve, self._reflect),
        }
        """By the paths of their methods."""

    async def _ask_health(self, method: Any, call: Call) -> None:
        context = _Context(call)
        request = await self._read(call, health_pb2.HealthCheckRequest)
        if request is None:
            raise _AbortError(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
        response = await method(request, context)
        if response is not None:  # otherwise the method has written its responses
            await context.write(response)

    async def _reflect(self, call: Call) -> None:
        async def requests() -> AsyncIterator[Message]:
            while (request := await self._read(call, reflection_pb2.ServerReflectionRequest)) is not None:
                yield request

        context = _Context(call)
        async for response in self._reflection.ServerReflectionInfo(requests(), context):
            await context.write(response)

    async def _read(self, call: Call, kind: type[Message]) -> Message | None:
        if len(self._arriving) >= ARRIVING_MAX:
            oldest = next(iter(self._arriving))
            del self._arriving[oldest]
            oldest.reschedule(asyncio.get_running_loop().time() + ARRIVING_S)
        try:
            async with asyncio.timeout(None) as arriving:
                self._arriving[arriving] = None
                raw = await call.read()
            return None if raw is None else kind.FromString(raw)
        except TimeoutError:
            raise _AbortError(
                grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests arrive at once"
            ) from None
        except DecodeError:
            raise _AbortError(
                grpc.StatusCode.INVALID_ARGUMENT, f"the request is no {kind.__name__}"
            ) from None
        finally:
            self._arriving.pop(arriving, None)


async def _serve(handler: Handler, call: Call) -> None:
    try:
        await handler(call)
    except _AbortError as error:
        call.finish(error.status, str(error))
    else:
        call.finish()
