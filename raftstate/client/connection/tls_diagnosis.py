"""Finds out why TLS fails between this client and a node. gRPC only reports a closed socket."""

from __future__ import annotations

import asyncio
import ssl
import time

from raftstate._util.address import split_address
from raftstate._util.tls import HAS_EXPIRED, Certificates, fault_of, no_certificate

_CHECK_S = 1.0
"""The time limit for this check. A call that has already failed takes this much longer if nobody answers."""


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
