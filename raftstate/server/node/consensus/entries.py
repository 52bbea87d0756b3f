"""Groups requests into log entries, and reads the lease clock from entries."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raftstate.server.machine.limits import BATCH_BYTES_MAX, BATCH_COMMANDS_MAX
from raftstate.server.machine.types import Register, plain
from raftstate.server.node.consensus.request import Request
from raftstate.server.node.peers.messages import UNKNOWN_BYTES
from raftstate.server.raft.types import Entry, EntryType

READING_MAX = 3
"""The most requests in an entry whose answers may be far larger than expected. An entry is applied in one
transaction, so all its answers are in memory together: see `ENTRY_ANSWERS_BYTES_MAX`.
"""


class _Stamp(msgspec.Struct, array_like=True):
    """The first field of an envelope. The decoder ignores the rest."""

    lease_clock_ms: int


_stamp_decoder = msgspec.msgpack.Decoder(_Stamp)


def fill_entries(requests: Sequence[Request], *, values_grow: bool) -> list[list[Request]]:
    """Group requests into entries, in order: at most 1 MiB and 512 commands each, unless one request alone is
    more. Expected answers count towards the size. `values_grow`: large values may have been written since
    those were estimated.

    A registration is the last item of its entry. The entry's index becomes the session's id, so an entry can
    have only one registration.
    """
    groups: list[list[Request]] = []
    group: list[Request] = []
    size = commands = reading = 0
    for request in requests:
        size_bytes = request.size_bytes + request.answer_bytes
        reads = request.answer_bytes > 0 if values_grow else request.answer_bytes == UNKNOWN_BYTES
        if group and (
            size + size_bytes > BATCH_BYTES_MAX
            or commands + request.commands > BATCH_COMMANDS_MAX
            or reading + reads > READING_MAX
        ):
            groups.append(group)
            group, size, commands, reading = [], 0, 0, 0
        group.append(request)
        size += size_bytes
        commands += request.commands
        reading += reads
        if request.item is not None and isinstance(plain(request.item), Register):
            groups.append(group)
            group, size, commands, reading = [], 0, 0, 0
    if group:
        groups.append(group)
    return groups


def last_stamp(entries: Sequence[Entry]) -> int | None:
    """Return the last lease clock stamp (ms) in some entries; None: they have none."""
    for entry in reversed(entries):
        if entry.type is EntryType.NORMAL and entry.data:
            try:
                return _stamp_decoder.decode(entry.data).lease_clock_ms
            except (msgspec.DecodeError, UnicodeDecodeError):
                continue  # the machine skips such data, too
    return None
