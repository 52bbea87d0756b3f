"""Encodes configuration changes as log entries.

May live here: only the encoding; `raftstate.server.raft.membership` defines what a change means. An entry
without data is the empty `ConfChangeV2`, which leaves a joint configuration. It has size zero, so no size
limit can block it.
"""

from __future__ import annotations

import msgspec

from raftstate.errors import InvariantError
from raftstate.server.raft.types import ConfChange, ConfChangeV2, Entry, EntryType

_decode_v1 = msgspec.msgpack.Decoder(ConfChange).decode
_decode_v2 = msgspec.msgpack.Decoder(ConfChangeV2).decode
_encode = msgspec.msgpack.Encoder().encode

LEAVE_JOINT = Entry(index=0, term=0, type=EntryType.CONF_CHANGE_V2)
"""The entry with which a leader leaves a joint configuration by itself."""


def encode_conf_change(change: ConfChange | ConfChangeV2) -> Entry:
    """Encode `change` as an entry without index and term."""
    entry_type = EntryType.CONF_CHANGE if isinstance(change, ConfChange) else EntryType.CONF_CHANGE_V2
    return Entry(index=0, term=0, type=entry_type, data=_encode(change))


def decode_conf_change(entry: Entry) -> ConfChange | ConfChangeV2:
    """Decode the change in `entry`.

    Raises:
        msgspec.DecodeError: the data is not such a change.
        InvariantError: the entry has another type.
    """
    if entry.type is EntryType.CONF_CHANGE:
        return _decode_v1(entry.data)
    if entry.type is EntryType.CONF_CHANGE_V2:
        return _decode_v2(entry.data) if entry.data else ConfChangeV2()
    raise InvariantError(f"entry {entry.index} is of type {entry.type.name}, not a configuration change")
