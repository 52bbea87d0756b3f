"""Serves the table of methods over gRPC.

Requests are parsed here, not by grpc. It would answer invalid bytes with UNKNOWN, which tells clients that a
write may have been applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn
from urllib.parse import unquote

import grpc
from google.protobuf.message import Message

from raftstate.errors import InvalidArgumentError, RaftstateError
from raftstate.server.node.service import TIMEOUT_S_DEFAULT
from raftstate.server.rpc.access import Caller, Gate, Proof
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.methods import PACKAGE, Method, StreamMethod, UnaryMethod, call, serve
from raftstate.server.rpc.refusals import TRAILER, Refusal, RefusedError, refusal_of_error, status_text

MARGIN_PART = 0.25
MARGIN_S_MAX = 0.25
"""The fraction of a client's timeout reserved for the answer's way back, and its maximum. It covers long
round trips between continents, and busy event loops on either side.
"""


class Handlers(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """Finds the handler for each call to a node's methods. Calls are counted in `meter`. If a client cancels
    a call, its handler is cancelled, too.

    gRPC reads the request of a unary call before it runs the handler, and keeps up to 20 MiB meanwhile. So
    unless a call's token is known, this returns a handler that reads nothing before it knows the user.
    """

    def __init__(self, methods: dict[str, Method], meter: Meter, gate: Gate) -> None:
        self._gate = gate
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._careful: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        for method in methods.values():
            kind = kind_of(method)
            meter.add(kind)
            path = f"/{kind.service}/{kind.method}"
            if isinstance(method, UnaryMethod):
                self._handlers[path], self._careful[path] = _unary(method, kind, meter, gate)
            else:
                self._handlers[path] = _streaming(method, kind, meter, gate)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """See `grpc.GenericRpcHandler`."""
        handler = self._handlers.get(details.method)
        if details.method in self._careful and not self._gate.knows(token_in(details.invocation_metadata)):
            return self._careful[details.method]
        return handler


def kind_of(method: Method) -> CallKind:
    """Return the name under which a method's calls are counted."""
    service, name = method.name.split("/")
    form = "unary" if isinstance(method, UnaryMethod) else "bidi_stream"
    return CallKind(f"{PACKAGE}.{service}", name, form)


def time_to_answer_s(remaining_s: float | None) -> float:
    """Return how long the node may take if its client waits for `remaining_s` more (None: unknown), in
    seconds.

    This is less than the client's timeout. So the node's answer (for instance: no leader, not applied)
    arrives before the deadline, after which the client would know nothing.
    """
    if remaining_s is None:
        return TIMEOUT_S_DEFAULT
    return remaining_s - min(MARGIN_S_MAX, remaining_s * MARGIN_PART)


def caller_of(context: grpc.aio.ServicerContext[Any, Any], gate: Gate) -> Caller:
    """Return the caller, as identified by the call's metadata and the certificate of its connection."""
    token = token_in(context.invocation_metadata())
    names = context.auth_context().get("x509_common_name") or (b"",)
    address = unquote(context.peer().partition(":")[2])  # without "ipv4:"
    return Caller(gate, Proof(token, names[0].decode(errors="replace"), gate.origins.get(address, address)))


def token_in(metadata: Any) -> str:
    """Return the token in a call's metadata; empty: there is none."""
    token = ""
    for name, value in metadata or ():
        if name == "authorization":
            scheme, _, given = str(value).partition(" ")
            token = given.strip() if scheme.lower() == "bearer" else ""
    return token


def _unary(
    method: UnaryMethod, kind: CallKind, meter: Meter, gate: Gate
) -> tuple[grpc.RpcMethodHandler[bytes, Message], grpc.RpcMethodHandler[bytes, Message]]:
    """Return a method's handler, and the one that reads the request only once it knows the user."""

    async def run(raw: bytes | None, context: grpc.aio.ServicerContext[Any, Any]) -> Message:
        try:
            with meter.counting(kind):
                caller = caller_of(context, gate)
                if raw is None:
                    raw = await _request_of_user(caller, context)
                meter.received_bytes += len(raw)
                return await call(method, raw, time_to_answer_s(context.time_remaining()), caller)
        except RefusedError as error:
            return await _refuse(context, error.refusal)

    async def run_carefully(_requests: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        await context.write(await run(None, context))

    serializer = _serializer(meter)
    return (
        grpc.unary_unary_rpc_method_handler(run, response_serializer=serializer),
        grpc.stream_stream_rpc_method_handler(run_carefully, response_serializer=serializer),
    )


async def _request_of_user(caller: Caller, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
    """Read the request of a unary call. Raises `RefusedError`, and reads nothing, for a caller who is no
    user.
    """
    try:
        await caller.rights(max_age_ms=None)  # `call` checks the rights themselves
        raw: Any = await context.read()
        if raw is grpc.aio.EOF:
            raise InvalidArgumentError("the call has no request")
    except RaftstateError as error:
        raise RefusedError(refusal_of_error(error, write=False)) from error
    return raw  # type: ignore[no-any-return]


def _streaming(
    method: StreamMethod, kind: CallKind, meter: Meter, gate: Gate
) -> grpc.RpcMethodHandler[bytes, Message]:
    async def run(_requests: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        try:
            with meter.counting(kind):
                # Send the headers now, not with the first write. If a handler cancelled that write, gRPC
                # would send them again with the status. That fails, and the client would wait for ever.
                await context.send_initial_metadata(())
                await serve(method, _ContextStream(context, meter), caller_of(context, gate))
        except RefusedError as error:
            await _refuse(context, error.refusal)

    return grpc.stream_stream_rpc_method_handler(run, response_serializer=_serializer(meter))


class _ContextStream:
    """A gRPC call as a `Stream`. Exceptions from grpc are passed back to grpc, which recognizes their
    class.
    """

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any], meter: Meter) -> None:
        self._context = context
        self._meter = meter

    async def read(self) -> bytes | None:
        raw: Any = await self._context.read()
        if raw is grpc.aio.EOF:
            return None
        self._meter.received_bytes += len(raw)
        return raw  # type: ignore[no-any-return]

    async def write(self, message: Message) -> None:
        await self._context.write(message)


async def _refuse(context: grpc.aio.ServicerContext[Any, Any], refusal: Refusal) -> NoReturn:
    """End a call with this refusal."""
    await context.abort(
        refusal.status, status_text(refusal.error), ((TRAILER, refusal.error.SerializeToString()),)
    )
    raise AssertionError("unreachable: abort raises")


def _serializer(meter: Meter) -> Callable[[Message], bytes]:
    def serialize(message: Message) -> bytes:
        raw: bytes = message.SerializeToString()
        meter.sent_bytes += len(raw)
        return raw

    return serialize
