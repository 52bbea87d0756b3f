"""A node answers etcd's clients as a real etcd does, and the comparison notices if it doesn't."""

from __future__ import annotations

import json
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as pb
from tests.proofs.etcd_answers.comparison import Comparison, DifferenceError, Doors, servers
from tests.proofs.etcd_answers.doors import METHODS, Door, Json
from tests.support.etcd_server import needs_etcd

pytestmark = [needs_etcd, pytest.mark.processes]


@pytest.fixture
def doors(tmp_path: Path) -> Iterator[Doors]:
    with servers(tmp_path) as running:
        yield running


def test_random_requests_get_etcds_answers_errors_and_events(doors: Doors) -> None:
    comparison = Comparison(doors, seed=1)
    comparison.run(500)
    assert {what for _, what in comparison.equal} >= {*METHODS, "etcdserver: requested lease not found"}
    assert set(comparison.equal) >= {(door, what) for door in doors for what in ("Txn", "events")}


class Misspelling:
    """A door that changes one word in all that it receives."""

    def __init__(self, door: Door, word: str) -> None:
        self._door = door
        self._word = word

    def call(self, method: str, request: Message) -> Json:
        return self._change(self._door.call(method, request))

    def watch(self, request: pb.WatchRequest) -> Generator[Json]:
        with closing(self._door.watch(request)) as stream:
            yield from map(self._change, stream)

    def _change(self, answer: Json) -> Json:
        return json.loads(json.dumps(answer).replace(self._word, "planted"))


@pytest.mark.slow
@pytest.mark.parametrize(("door", "word"), [("JSON", "count"), ("gRPC", "not found"), ("gRPC", "DELETE")])
def test_a_wrong_answer_error_or_event_is_found(doors: Doors, door: str, word: str) -> None:
    ours, theirs = doors[door]
    with pytest.raises(DifferenceError, match="planted"):
        Comparison({**doors, door: (Misspelling(ours, word), theirs)}, seed=1).run(500)
