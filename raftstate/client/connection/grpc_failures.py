"""Reads grpcio's failures: their trailers, and what their messages say about a connection."""

from __future__ import annotations

import asyncio
import ssl
import time

import grpc
import grpc.aio

from raftstate._util.address import split_address
from raftstate._util.tls import HAS_EXPIRED, Certificates, fault_of, no_certificate
from raftstate.client.connection.errors import TRAILER, RpcFailure, StatusCode, explain_proxy
from raftstate.pb.v1 import common_pb2

_NOT_CONNECTED = "failed to connect"
"""gRPC's message begins like this if it could not connect, but not if an existing connection broke."""
_SILENT = ("timed out", "tcp handshaker shutdown")
"""Such a message contains one of these if the host did not answer at all."""
_NO_CLIENT_PORT = ("HTTP/2", "http1.x server", "Connection reset", "Socket closed")
"""Such a message contains one of these if the peer accepted the connection but does not speak gRPC."""
_NO_GRPC = "Received http2 header with status"
"""gRPC's message for a web server."""
_OWN_FAILURE = "Internal error from Core"
"""grpc.aio's message, with status INTERNAL, for a request that can't be sent because the connection is gone.
No node has answered.
"""
_HINT = "; this may not be a client port, or the node is full"

_CHECK_S = 1.0
"""The time limit for this check. A call that has already failed takes this much longer if nobody answers."""


def failure_of(address: str, failure: grpc.aio.AioRpcError) -> RpcFailure:
    """Return the failure reported by gRPC, including the trailer."""
    if failure.details() == _OWN_FAILURE:
        return RpcFailure(address, StatusCode.UNAVAILABLE, "the connection broke", None)
    error = None
    for name, value in failure.trailing_metadata() or ():
        if name == TRAILER:
            error = common_pb2.Error.FromString(value)
    return explain_proxy(RpcFailure(address, failure.code(), _brief(failure), error))


def may_be_tls(failure: RpcFailure, *, speaks_tls: bool) -> bool:
    """Return whether TLS may be the reason for a failed call. It is not the reason if an existing connection
    broke, or if the host is silent.

    `speaks_tls`: whether this client uses TLS. Then gRPC's message may not mention it, because it describes
    only the last of the host's addresses.
    """
    cause = failure.__cause__
    if not isinstance(cause, grpc.aio.AioRpcError):
        return isinstance(cause, ssl.SSLError)
    text = cause.details() or ""
    if not text.startswith(_NOT_CONNECTED) or _is_silent(text):
        return False
    return speaks_tls or _is_no_client_port(text)


def _brief(failure: grpc.aio.AioRpcError) -> str:
    """Return the operating system's part of gRPC's message, such as "Connection refused (111)"."""
    text: str = failure.details() or failure.code().name
    if _is_silent(text):
        return "no answer"
    hint = _HINT if _is_no_client_port(text) else ""
    if failure.code() is grpc.StatusCode.UNAVAILABLE and "last error: " in text:
        text = text.rpartition(": ")[2]
    return text + hint


def _is_silent(text: str) -> bool:
    """Return whether gRPC's message says that the host did not answer at all."""
    return text.startswith(_NOT_CONNECTED) and any(sign in text for sign in _SILENT)


def _is_no_client_port(text: str) -> bool:
    """Return whether gRPC's message suggests that something else than a node listens at the address."""
    is_closed = text.startswith(_NOT_CONNECTED) and any(sign in text for sign in _NO_CLIENT_PORT)
    return is_closed or _NO_GRPC in text


# ---- why TLS fails; gRPC only reports a closed socket


async def fault_at(address: str, certificates: Certificates | None) -> str:
    """Return what is wrong with TLS at a node, and what to do; empty: no problem found.

    `certificates`: the client's; None: it does not use TLS.
    """
    address = address.rpartition("://")[2]  # an etcd's address includes the scheme
    try:
        async with asyncio.timeout(_CHECK_S):
            if certificates is None:
                return await _fault_of_plain(address)
            return await _fault_of_tls(address, certificates)
    except (OSError, RuntimeError):
        # The node is gone. (RuntimeError: at the end of the process, names can't be looked up any more.)
        return ""


async def _fault_of_plain(address: str) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # no data is sent: this only checks whether the port uses TLS
    context.verify_mode = ssl.CERT_NONE
    try:
        _, writer = await asyncio.open_connection(*split_address(address), ssl=context)
    except ssl.SSLError:
        return ""
    writer.transport.abort()
    return (
        f"{address} speaks TLS: give tls=FOLDER, ?tls=FOLDER in the URL, or RAFTSTATE_TLS, with the folder of"
        " a certificate that `raftstate certs issue` made"
    )


async def _fault_of_tls(address: str, certificates: Certificates) -> str:
    loaded = certificates.now()
    try:
        reader, writer = await asyncio.open_connection(*split_address(address), ssl=loaded.client)
    except ssl.SSLError as error:
        return fault_of(error, address)
    try:
        # With TLS 1.3, a node checks the client's certificate after the client has finished its handshake. If
        # the node accepts it, it sends something first. Otherwise it closes the connection.
        if await reader.read(1):
            return ""
    except ConnectionError:
        pass
    finally:
        writer.transport.abort()
    if loaded.certificate is None:
        return no_certificate(address)
    if loaded.expires_s <= time.time():
        return f"the certificate in {certificates.path} {HAS_EXPIRED}"
    return f"{address} refuses the certificate in {certificates.path}: issue one with the CA that it trusts"
