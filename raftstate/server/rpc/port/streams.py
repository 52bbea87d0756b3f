"""The port's calls as streams, for the handlers of streaming methods."""

from __future__ import annotations

from google.protobuf.message import Message
from typing_extensions import override

from raftstate.errors import ResourceExhaustedError
from raftstate.protocol.framing import LARGE_BYTES
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.budgets.memory import Account, ClientMemory
from raftstate.server.rpc.meter import Meter
from raftstate.server.rpc.port.arrivals import Arrivals, CrowdedOutError
from raftstate.server.rpc.port.call import PortCall, read


class CallStream:
    """A call as a `Stream`."""

    def __init__(self, call: PortCall, meter: Meter, memory: Account) -> None:
        self._call = call
        self._memory = memory
        self._meter = meter

    async def read(self) -> bytes | None:
        """Return the client's next message, and count its bytes; None: the client has finished."""
        raw = await read(self._call)
        self._meter.received_bytes += len(raw or b"")
        return raw

    async def write(self, message: Message | bytes) -> None:
        """See `Stream.write`. The message may be serialized already."""
        raw = message if isinstance(message, bytes) else message.SerializeToString()
        self._meter.sent_bytes += len(raw)
        self._memory.add(len(raw))
        await self._call.write(raw)
        self._memory.add(-len(raw))


class WriteStream(CallStream):
    """A stream whose messages may be large. It reads no further while one of them waits for its memory.

    If there is no room, the stream breaks, and its client sends the writes again.
    """

    def __init__(
        self, call: PortCall, meter: Meter, caller: Caller, arrivals: Arrivals, budget: ClientMemory
    ) -> None:
        super().__init__(call, meter, caller.memory)
        self._caller = caller
        self._arrivals = arrivals
        self._budget = budget
        self._is_new = True

    @override
    async def read(self) -> bytes | None:
        try:
            raw = await (self._read_first() if self._is_new else read(self._call))
            size_bytes = len(raw or b"")
            self._meter.received_bytes += size_bytes
            if size_bytes > LARGE_BYTES:
                await self._caller.reserve_upload(size_bytes, size_bytes, None)
        except (CrowdedOutError, ResourceExhaustedError) as error:
            raw = None  # the traceback would keep it
            self._budget.refused += isinstance(error, CrowdedOutError)
            self._call.cancel()
            raise ConnectionResetError("the node has no room for the stream's message") from None
        return raw

    async def _read_first(self) -> bytes | None:
        """Clients open a stream when they have a message. So the first one is like a unary call's request."""
        self._is_new = False
        call = self._call
        if self._arrivals.is_crowded:
            return await self._arrivals.in_turn(call, None)
        return await self._arrivals.wait_for(call, None)
