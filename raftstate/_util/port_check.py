"""Finds out by trying whether this machine can listen at an address."""

from __future__ import annotations

import errno
import socket

from raftstate._util.address import split_address
from raftstate.errors import ListenError


def why_not(address: str) -> OSError | None:
    """Return why it is impossible to listen at host:port now; None: it is possible."""
    host, port = split_address(address)
    try:
        family, kind, protocol, _, socket_address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
    except OSError as error:
        return error
    return None


def is_elsewhere(address: str) -> bool:
    """Return whether an address does not belong to this machine."""
    error = why_not(address)
    return error is not None and error.errno == errno.EADDRNOTAVAIL


def require_free(address: str, option: str) -> None:
    """Raise `ListenError` if host:port can't be listened on. `option`: the option for another address."""
    error = why_not(address)
    if error is not None:
        raise listen_error(address, error, option)


def listen_error(address: str, error: Exception, option: str, field: str = "") -> ListenError:
    """Return the error for an address that can't be listened on.

    Args:
        address: host:port.
        error: what went wrong. gRPC's errors don't say why; then the port is taken, if `why_not` found
            nothing.
        option: the option for another address.
        field: the setting with the address.
    """
    reason = "another process uses the port"
    if isinstance(error, OSError) and error.errno != errno.EADDRINUSE:
        reason = error.strerror or str(error)
    return ListenError(f"can't listen on {address}: {reason}. Give another address by {option}", field=field)
