"""What a run records. All times are those of `time.monotonic_ns`."""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

FOLLOWER, LEADER, ALL = KINDS = "a follower", "the leader", "all nodes"
"""The kinds of restart."""
LIBRARY, PLAIN, PIPELINE, ETCD, GATEWAY = CLIENTS = "library", "plain", "pipeline", "etcd", "gateway"
"""The Python client; our gRPC calls and our write stream, without a session; etcd's gRPC and JSON."""
FIRST = "first write"
"""The client that writes as soon as a restarted node says SERVING."""
ROUND_TRIPS_MS = 0, 4, 80
WATCHERS = (
    (LIBRARY, 0),
    (GATEWAY, 0),
    *((client, round_trip_ms) for client in (PLAIN, ETCD) for round_trip_ms in ROUND_TRIPS_MS),
)
"""The client and the added round trip of each kind of watcher."""
PREFIX = "register/"
KEYS = tuple(f"{PREFIX}{number}" for number in range(8))
WATCHED = KEYS[0]
LAST_VALUE = 0
"""The watched key gets it at the end of a run. Every other put has a value of its own, from 1."""

Outcome = Literal["ok", "not sent", "refused", "cut off", "unknown"]
"""`not sent`: the node took no connection. `refused`: the error promises that the call has no effect.
`cut off`: the connection ended without the node's answer. `unknown`: any other error, such as a timeout.
"""


class Change(NamedTuple):
    """A put, as a watch shows it."""

    revision: int
    key: str
    value: int


class Restart(msgspec.Struct, tag=True):
    """A restart, from the first SIGTERM. `stopped_ns`: all have ended. `serving_ns`: all say SERVING."""

    kind: str
    nodes: list[str]
    began_ns: int
    stopped_ns: int
    serving_ns: int


class Call(msgspec.Struct, tag=True):
    """A put or a get. `value`: what it has put or got. `node` is empty if the client chooses one."""

    client: str
    node: str
    is_put: bool
    key: str
    value: int | None
    began_ns: int
    ended_ns: int
    outcome: Outcome = "ok"
    status: str = ""
    text: str = ""


class StreamEnd(msgspec.Struct, tag=True):
    """A stream that the client has not ended itself. `was_served`: the node had sent a message on it."""

    client: str
    node: str
    began_ns: int
    ended_ns: int
    was_served: bool
    outcome: Outcome
    status: str
    text: str


class Watcher(msgspec.Struct, tag=True):
    """What a watcher of the key `WATCHED` got, over all its streams."""

    client: str
    events: list[Change] = []
    streams: int = 0


class Run(msgspec.Struct):
    """A whole run. `stored`: the store's history at the end. None: it could not be read."""

    seed: int
    restarts: list[Restart] = []
    calls: list[Call] = []
    ends: list[StreamEnd] = []
    watchers: list[Watcher] = []
    stored: list[Change] | None = None
    errors: list[str] = []


def name_watcher(client: str, round_trip_ms: int) -> str:
    """Return the name of a kind of watcher, such as "etcd watch over 80 ms"."""
    return f"{client} watch" + (f" over {round_trip_ms} ms" if round_trip_ms else "")
