"""Counts the calls of a node's gRPC server, by method and status."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftstate.server.histogram import Histogram


class CallKind(NamedTuple):
    """A method, as clients call it."""

    service: str
    """Including the package, as in "raftstate.v1.KV"."""
    method: str
    type: str
    """unary or bidi_stream, as in the metrics of other gRPC servers."""


class Meter:
    """Counts calls since the start. Belongs to the loop's thread."""

    def __init__(self, refusals: Mapping[str, int] | None = None) -> None:
        self.refusals = refusals or {}
        """The counts of refused requests, also of those on streams, which gRPC's status codes miss."""
        self.started: dict[CallKind, int] = {}
        self.handled: dict[tuple[CallKind, str], int] = {}
        """(method, status name as in grpc.StatusCode) -> finished calls."""
        self.seconds: dict[CallKind, Histogram] = {}
        """The duration of unary calls within the node."""
        self.received_bytes = 0
        """The size of serialized messages from clients, without HTTP/2's overhead."""
        self.sent_bytes = 0

    def add(self, kind: CallKind) -> None:
        """Add a method without calls, so that it is visible from the start."""
        self.started[kind] = 0
        self.handled[kind, "OK"] = 0
        if kind.type == "unary":
            self.seconds[kind] = Histogram()

    def count_refused(self, kind: CallKind, status: str) -> None:
        """Count a call that was refused before it began."""
        self.started[kind] += 1
        self.handled[kind, status] = self.handled.get((kind, status), 0) + 1

    def count_ended(self, kind: CallKind, status: str, took_s: float) -> None:
        """Count the end of a call that is counted in `started`."""
        self.handled[kind, status] = self.handled.get((kind, status), 0) + 1
        if kind.type == "unary":
            self.seconds[kind].observe(took_s)
