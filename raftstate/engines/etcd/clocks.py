"""Reads the members' time of day. etcd's API lacks it, but HTTP answers on the client port have a `Date`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import NamedTuple

from raftstate._util.address import split_address
from raftstate._util.logs import get_logger
from raftstate._util.tls import Certificates
from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.etcd.tasks import SharedTasks
from raftstate.errors import ConfigError
from raftstate.protocol.clocks import system_time_s

FRESH_S = 30.0
"""How long a reading is used. Each one takes a connection, and clients ask for the status far more often."""
ASK_S = 5.0
UNSERVED_S = 24 * 3_600.0
"""How long a port that has never told its time is left alone. A port for gRPC alone may log each attempt."""
SILENT_S = 600.0
"""The same after a timeout, which a busy machine may have caused."""

log = get_logger("raftstate.client")


class _Reading(NamedTuple):
    """A member's time, and the times of the loop's and the system's clock at that moment."""

    member_s: float
    loop_s: float
    system_s: float


class MemberClocks:
    """The clocks of an etcd's members. `certificates`: for TLS; None: connections are plain."""

    def __init__(self, certificates: Certificates | None) -> None:
        self._certificates = certificates
        self._readings: dict[str, _Reading | None] = {}
        """By address, for each member that has ever told its time. None: its reading is no longer valid."""
        self._unserved_until_s: dict[str, float] = {}
        self._asked_s: dict[str, float] = {}
        self._asking = SharedTasks(self._read)

    async def time_ms(self, address: str, wait_s: float) -> int:
        """Return a member's time in ms since 1970, to about a second; 0: unknown.

        This waits for the member until `wait_s` after the request was sent. If the answer comes later, the
        next call uses it.
        """
        now_s = asyncio.get_running_loop().time()
        if not self._known_ms(address) and now_s >= self._unserved_until_s.get(address, 0):
            if not self._asking.is_running(address):
                self._asked_s[address] = now_s
            with suppress(RpcFailure):  # the wait has ended
                await self._asking.run(address, self._asked_s[address] + wait_s - now_s)
        return self._known_ms(address)

    def forget(self, address: str) -> None:
        """Void the reading of a member that has failed. It may come back with another time."""
        if address in self._readings:
            self._readings[address] = None

    async def close(self) -> None:
        """End the requests that are under way."""
        await self._asking.close()

    def _known_ms(self, address: str) -> int:
        reading = self._readings.get(address)
        if reading is None:
            return 0
        age_s = asyncio.get_running_loop().time() - reading.loop_s
        # The loop's clock stands still while this machine sleeps. Then the reading's age is unknown.
        has_jumped = abs(system_time_s() - reading.system_s - age_s) > 1
        return 0 if has_jumped or age_s > FRESH_S else int(1_000 * (reading.member_s + age_s))

    async def _read(self, address: str) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(ASK_S):
                date_s = await self._date_s(address.rpartition("://")[2])
        except (OSError, ValueError, OverflowError, ConfigError) as error:
            log.debug("member tells no time", address=address, reason=repr(error))
            is_down = isinstance(error, ConnectionRefusedError)
            if address not in self._readings and not is_down:
                pause_s = SILENT_S if isinstance(error, TimeoutError) else UNSERVED_S
                self._unserved_until_s[address] = loop.time() + pause_s
        else:
            # `Date` is rounded down to a second.
            self._readings[address] = _Reading(date_s + 0.5, loop.time(), system_time_s())

    async def _date_s(self, host_and_port: str) -> int:
        context = None if self._certificates is None else self._certificates.http1_client()
        reader, writer = await asyncio.open_connection(*split_address(host_and_port), ssl=context)
        try:
            # HTTP's own ping. It needs no rights, and etcd neither logs nor counts it.
            writer.write(f"OPTIONS * HTTP/1.1\r\nHost: {host_and_port}\r\nConnection: close\r\n\r\n".encode())
            if await reader.read(1) != b"H":  # gRPC begins with a binary frame, and may then wait
                raise ValueError("the port doesn't speak HTTP/1.1")
            while line := (await reader.readline()).strip():
                name, _, value = line.decode("latin-1").partition(":")
                date = parsedate_tz(value) if name.lower() == "date" else None
                if date is not None:
                    return mktime_tz(date)
            raise ValueError("the answer has no date")
        finally:
            writer.transport.abort()
