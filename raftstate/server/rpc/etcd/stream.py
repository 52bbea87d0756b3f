"""The messages of one call, for etcd's services."""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from raftstate.errors import InvalidArgumentError
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.etcd.errors import TOO_LARGE, TOO_MANY
from raftstate.server.rpc.etcd.wire import has_too_many_fields
from raftstate.server.rpc.port.streams import CallStream

REQUEST_BYTES_MAX = VALUE_BYTES_MAX
STREAM_REQUEST_BYTES_MAX = 16 << 10
"""These have at most two keys."""
_QUICK_BYTES_MAX = 256 << 10
"""A request up to this size is quickly parsed, whatever it holds."""

M = TypeVar("M", bound=Message)


def parse_request(kind: type[M], raw: bytes, bytes_max: int = REQUEST_BYTES_MAX) -> M:
    """Return the request in `raw`. As in etcd, unknown fields are ignored."""
    if len(raw) > bytes_max:
        raise TOO_LARGE.error()
    try:
        if len(raw) > _QUICK_BYTES_MAX and has_too_many_fields(kind.DESCRIPTOR, raw):
            raise TOO_MANY.error()
        return kind.FromString(raw)
    except DecodeError as error:
        raise InvalidArgumentError("the request is malformed, or nested too deeply") from error


class EtcdStream:
    """Only one task may read, and one may write at a time."""

    def __init__(self, stream: CallStream, caller: Caller) -> None:
        self._stream = stream
        self._caller = caller

    async def read(self, kind: type[M]) -> M | None:
        """Return the client's next request; None: it sends no more."""
        raw = await self._stream.read()
        return None if raw is None else parse_request(kind, raw, STREAM_REQUEST_BYTES_MAX)

    async def write(self, message: Message | bytes) -> None:
        """Send a message, and wait until the client takes another. The caller's reservation stays."""
        answer = self._caller.answer
        answer.begin_transfer()
        await self._stream.write(message)
        answer.end_transfer()
