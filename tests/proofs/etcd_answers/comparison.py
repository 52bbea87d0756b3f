"""Runs the same requests on a node and on an etcd, and stops at the first difference."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.supervisor import LocalCluster
from tests.proofs.etcd_answers.differences import (
    comparable,
    name_different_faults,
    revisions_of,
    why_not_sent,
)
from tests.proofs.etcd_answers.doors import Door, GrpcDoor, Json, JsonDoor
from tests.proofs.etcd_answers.generator import Generator
from tests.support.etcd_server import EtcdServer

JSON_SHARE = 0.25
UNWATCHED, WATCHED = 20, 80
"""The random requests of a round, before and after its watches begin."""
RANDOM_WATCHES = 3

Doors = Mapping[str, tuple[Door, Door]]
"""The node's client and etcd's, for "gRPC" and for "JSON"."""


class DifferenceError(AssertionError):
    """The servers differ. The message has the request and both answers."""


@contextmanager
def servers(folder: Path, program: str = "etcd") -> Iterator[Doors]:
    """Run an empty node and an empty etcd."""
    with (
        EtcdServer(folder, program=program) as etcd,
        LocalCluster(folder / "node", nodes=1, port=0, etcd="json") as node,
        closing(GrpcDoor(node.endpoints[0])) as ours,
        closing(GrpcDoor(etcd.addresses[0])) as theirs,
    ):
        node.wait_for_leader()
        gateways = JsonDoor(node.etcd_json_endpoints[0]), JsonDoor(etcd.addresses[0])
        yield {"gRPC": (ours, theirs), "JSON": gateways}


class Comparison:
    """One run on two servers that have the same history, and no compaction in it."""

    def __init__(self, doors: Doors, seed: int) -> None:
        self._doors = doors
        self._generator = Generator(seed)
        self._random = random.Random(f"{seed}/doors")
        self._compacted = 0
        self.sent = 0
        """Random requests, without the watches and the writes that end them."""
        self.equal: Counter[tuple[str, str]] = Counter()
        """(A door; a method, an error's text or "events") -> how many were equal."""
        self.avoided: Counter[str] = Counter()
        """Reason -> how many requests were drawn, but not sent."""

    def run(self, count: int) -> None:
        """Send at least `count` random requests. Raises DifferenceError."""
        while self.sent < count:
            self._send_random(UNWATCHED, is_watched=False)
            watches = [self._generator.watch() for _ in range(RANDOM_WATCHES)]
            with ExitStack() as stack:
                for watch in (pb.WatchCreate(key=b"\0", range_end=b"\0", prev_kv=True), *watches):
                    if self._admit(watch, is_watched=True):
                        stack.enter_context(self._watching(watch))
                self._send_random(WATCHED, is_watched=True)

    def _send_random(self, count: int, *, is_watched: bool) -> None:
        goal = self.sent + count
        while self.sent < goal:
            method, request = self._generator.request()
            if self._admit(request, is_watched=is_watched):
                self.sent += 1
                self._call(method, request)

    def _admit(self, request: Message, *, is_watched: bool) -> bool:
        reason = why_not_sent(request, is_watched=is_watched, compacted=self._compacted)
        if reason:
            self.avoided[reason] += 1
        return not reason

    def _draw_door(self) -> str:
        return "JSON" if self._random.random() < JSON_SHARE else "gRPC"

    def _call(self, method: str, request: Message) -> None:
        door = self._draw_door()
        ours, theirs = (comparable(method, each.call(method, request)) for each in self._doors[door])
        if name_different_faults(request, ours, theirs):
            self.equal[door, "refused by both, for different faults"] += 1
            return
        self._require_equal(f"{method} over {door}", request, ours, theirs)
        self.equal[door, theirs.get("message", method)] += 1
        if "header" in theirs:
            self._generator.revision = int(theirs["header"]["revision"])
            if isinstance(request, pb.CompactRequest):
                self._compacted = request.revision

    @contextmanager
    def _watching(self, watch: pb.WatchCreate) -> Iterator[None]:
        """Watch both servers during the block, and compare what they have sent."""
        door = self._draw_door()
        ours, theirs = (each.watch(pb.WatchRequest(create_request=watch)) for each in self._doors[door])
        pairs = zip(_pieces(ours), _pieces(theirs), strict=True)

        def compare_next() -> Json:
            our_piece, piece = next(pairs)
            self._require_equal(f"Watch over {door}", watch, our_piece, piece)
            if "events" in piece:
                self.equal[door, "events"] += len(piece["events"])
            else:
                self.equal[door, "Watch canceled" if "canceled" in piece else "Watch"] += 1
            return piece

        with closing(ours), closing(theirs):
            piece = compare_next()
            yield
            last_revision = self._generator.revision
            # One of these two passes the watch's filter, and shows that no earlier event is still to come.
            self._call("Put", pb.PutRequest(key=watch.key))
            self._call("DeleteRange", pb.DeleteRequest(key=watch.key))
            while "canceled" not in piece and piece.get("revision", 0) <= last_revision:
                piece = compare_next()

    def _require_equal(self, what: str, request: Message, ours: Json, theirs: Json) -> None:
        if ours != theirs:
            raise DifferenceError(
                f"request {self.sent}, {what}: {MessageToString(request, as_one_line=True)}\n"
                f"raftstate: {json.dumps(ours, sort_keys=True)}\n"
                f"etcd:      {json.dumps(theirs, sort_keys=True)}"
            )


def _pieces(stream: Iterator[Json]) -> Iterator[Json]:
    """Yield each revision of a watch, and each of its messages without events."""
    for message in stream:
        if "events" in message:
            yield from revisions_of(message)
        else:
            yield comparable("Watch", message)
    yield {"ended": True}
