"""The bytes of the measurements in heartbeats. Nodes of 0.8.0 send and expect exactly these."""

from __future__ import annotations

import pytest
from msgspec import msgpack

from raftstate.server.node.consensus.heartbeat_codec import Heartbeat, HeartbeatAnswer
from raftstate.server.raft.types import Message, MessageType


@pytest.mark.parametrize(
    ("codec", "kind", "values", "released"),
    [
        (
            Heartbeat,
            MessageType.HEARTBEAT,
            {"sent_ns": 4_000, "confirmation_ns": 5_000, "applied_index": 6},
            "9f 08 01 02 03 05 04 90 00 00 c0 c2 06 c400 90 00",
        ),
        (
            HeartbeatAnswer,
            MessageType.HEARTBEAT_RESP,
            {
                "echo_ns": 4_000,
                "late_ns": 5_000,
                "applied_index": 6,
                "applying_ns": 7_000,
                "log_write_ns": 8_000,
                "may_lead": False,
            },
            "9f 09 01 02 03 05 04 90 06 08 c0 c3 07 c400 90 00",
        ),
    ],
    ids=["heartbeat", "answer"],
)
def test_measurements_keep_their_released_bytes(codec, kind, values, released) -> None:
    message = Message(kind, to=1, from_=2, term=3)
    codec(**values).write(message)
    assert msgpack.encode(message) == bytes.fromhex(released)
    received = codec.read(msgpack.decode(bytes.fromhex(released), type=Message))
    assert {name: getattr(received, name) for name in values} == values


def test_times_are_rounded_down_to_microseconds() -> None:
    message = Message(MessageType.HEARTBEAT)
    Heartbeat(sent_ns=1_999).write(message)
    assert Heartbeat.read(message).sent_ns == 1_000
