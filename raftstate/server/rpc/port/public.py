"""Serves the two services that need no token: health checks and reflection.

gRPC keeps up to 20 MiB of a request while it arrives, whoever sends it. These requests are tiny, and arrive
at once. So at most `ARRIVING_MAX` may take long to arrive. If another one begins, the oldest is soon ended.

grpcio's servicer of health checks is not used, because it holds a lock while it writes to a watcher. A
watcher that reads nothing would freeze the status for everybody, and keep the node from stopping.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health, health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from raftstate.server.node.eager import need_task
from raftstate.server.rpc.port.call import PortCall, read
from raftstate.server.rpc.port.serving import Begin

ARRIVING_MAX = 8
ARRIVING_S = 0.05
ARRIVING_TURNS = 10
"""The oldest request gets this much longer, and at least this many turns of the loop. Many calls may begin in
one long turn, and their requests are read in later ones.
"""
_Health = health_pb2.HealthCheckResponse


class _AbortError(Exception):
    """Ends a call with a status."""

    def __init__(self, status: grpc.StatusCode, details: str = "") -> None:
        super().__init__(details)
        self.status = status


class _Descriptors:
    """protobuf's default pool, for reflection. That pool doesn't count a method as a symbol."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:  # noqa: N802 - protobuf's name
        try:
            return self.FindMethodByName(symbol).containing_service.file
        except KeyError:
            return descriptor_pool.Default().FindFileContainingSymbol(symbol)


class PublicServices:
    """The handlers of these services. `services`: the full names of the node's own, for reflection."""

    def __init__(self, services: Iterable[str]) -> None:
        self._statuses: dict[str, int] = {}
        self._changed = asyncio.Event()
        self._reflection = reflection.aio.ReflectionServicer(
            (*services, health.SERVICE_NAME, reflection.SERVICE_NAME), _Descriptors()
        )
        self._arriving: dict[asyncio.Timeout, None] = {}
        self._ending: set[asyncio.Timeout] = set()
        self.handlers: dict[str, Begin] = {
            f"/{health.SERVICE_NAME}/Check": partial(_serve, self._check),
            f"/{health.SERVICE_NAME}/Watch": partial(_serve, self._watch),
            f"/{reflection.SERVICE_NAME}/ServerReflectionInfo": partial(_serve, self._reflect),
        }
        """By the paths of their methods."""
        if hasattr(health_pb2, "HealthListRequest"):  # some supported versions of the package lack it
            self.handlers[f"/{health.SERVICE_NAME}/List"] = partial(_serve, self._list)

    def set_health(self, works: Mapping[str, bool]) -> None:
        """Report for each service whether it works."""
        self._statuses = {
            name: _Health.SERVING if is_working else _Health.NOT_SERVING for name, is_working in works.items()
        }
        self._changed.set()
        self._changed.clear()

    async def _check(self, call: PortCall) -> None:
        service = await self._service_of(call)
        if service not in self._statuses:
            raise _AbortError(grpc.StatusCode.NOT_FOUND)
        await call.write(_Health(status=self._statuses[service]).SerializeToString())

    async def _list(self, call: PortCall) -> None:
        await self._read(call, health_pb2.HealthListRequest)
        statuses = {name: _Health(status=status) for name, status in self._statuses.items()}
        await call.write(health_pb2.HealthListResponse(statuses=statuses).SerializeToString())

    async def _watch(self, call: PortCall) -> None:
        service = await self._service_of(call)
        sent = None
        while True:
            status = self._statuses.get(service, _Health.SERVICE_UNKNOWN)
            if status == sent:
                await self._changed.wait()
            else:
                sent = status
                await call.write(_Health(status=status).SerializeToString())

    async def _service_of(self, call: PortCall) -> str:
        request: Any = await self._read(call, health_pb2.HealthCheckRequest)
        if request is None:
            raise _AbortError(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
        return str(request.service)

    async def _reflect(self, call: PortCall) -> None:
        async def requests() -> AsyncIterator[Message]:
            while (request := await self._read(call, reflection_pb2.ServerReflectionRequest)) is not None:
                yield request

        async for response in self._reflection.ServerReflectionInfo(requests(), None):
            await call.write(response.SerializeToString())

    async def _read(self, call: PortCall, kind: type[Message]) -> Message | None:
        await need_task()
        if len(self._arriving) >= ARRIVING_MAX:
            oldest = next(iter(self._arriving))
            del self._arriving[oldest]
            self._ending.add(oldest)
            self._end_after(oldest, ARRIVING_TURNS)
        try:
            async with asyncio.timeout(None) as arriving:
                self._arriving[arriving] = None
                raw = await read(call)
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
            self._ending.discard(arriving)

    def _end_after(self, arriving: asyncio.Timeout, turns: int) -> None:
        if arriving not in self._ending:  # the request has arrived
            return
        if turns:
            loop = asyncio.get_running_loop()
            loop.call_later(ARRIVING_S / ARRIVING_TURNS, self._end_after, arriving, turns - 1)
        else:
            arriving.reschedule(0)


async def _serve(handler: Callable[[PortCall], Awaitable[None]], call: PortCall, _caller: object) -> None:
    try:
        await handler(call)
    except _AbortError as error:
        call.finish(error.status, str(error))
    else:
        call.finish()
