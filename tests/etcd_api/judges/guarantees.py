"""Stresses promises of etcd's API that no outside suite does."""

from __future__ import annotations

import os
import queue
import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import grpc

from raftstate.pb.etcd import rpc_pb2 as etcd
from tests.etcd_api.trial import Trial
from tests.support.waiting import HANG_S

NEEDS = ()
_KEYS_PER_TXN = 100


class Member:
    """A connection to one node. Calls take the fields of their request."""

    def __init__(self, endpoint: str, pid: int, *options: tuple[str, int]) -> None:
        self.endpoint, self.pid = endpoint, pid
        self._channel = grpc.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1), *options])
        self._requests: list[queue.Queue[etcd.WatchRequest | None]] = []
        self.start_range = partial(self._start, "KV/Range", etcd.RangeRequest, etcd.RangeResponse)
        self.start_put = partial(self._start, "KV/Put", etcd.PutRequest, etcd.PutResponse)
        self.open_watch = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch", etcd.WatchRequest.SerializeToString, etcd.WatchResponse.FromString
        )

    def range(self, **fields: Any) -> etcd.RangeResponse:
        return self.start_range(**fields).result()

    def put(self, **fields: Any) -> etcd.PutResponse:
        return self.start_put(**fields).result()

    def delete(self, **fields: Any) -> etcd.DeleteResponse:
        return self._start("KV/DeleteRange", etcd.DeleteRequest, etcd.DeleteResponse, **fields).result()

    def txn(self, **fields: Any) -> etcd.TxnResponse:
        return self._start("KV/Txn", etcd.TxnRequest, etcd.TxnResponse, **fields).result()

    def members(self) -> etcd.MembersResponse:
        return self._start("Cluster/MemberList", etcd.MembersRequest, etcd.MembersResponse).result()

    def watch(self, *metadata: tuple[str, str], **fields: Any) -> Any:
        """Create a watch on a new stream, and return the further answers."""
        self._requests.append(queue.Queue())
        self._requests[-1].put(etcd.WatchRequest(create_request=fields))
        answers = self.open_watch(iter(self._requests[-1].get, None), timeout=HANG_S, metadata=metadata)
        assert next(answers).created
        return answers

    def request_progress(self) -> None:
        for requests in self._requests:
            requests.put(etcd.WatchRequest(progress_request={}))

    def close(self) -> None:
        for requests in self._requests:
            requests.put(None)
        self._channel.close()

    def _start(self, method: str, request: Any, response: Any, **fields: Any) -> grpc.Future:
        path = f"/etcdserverpb.{method}"
        call = self._channel.unary_unary(path, request.SerializeToString, response.FromString)
        return call.future(request(**fields), timeout=HANG_S)


def _under(prefix: bytes) -> dict[str, bytes]:
    return {"key": prefix + b"/", "range_end": prefix + b"0"}


def _fill(member: Member, prefix: bytes, txns: int, value: bytes = b"v") -> int:
    """Write keys under a prefix, and return the revision of the first transaction."""
    revisions = []
    for txn in range(txns):
        keys = (b"%s/%d" % (prefix, txn * _KEYS_PER_TXN + number) for number in range(_KEYS_PER_TXN))
        puts = [{"request_put": {"key": key, "value": value}} for key in keys]
        revisions.append(member.txn(success=puts).header.revision)
    return revisions[0]


@contextmanager
def _repeating(action: Callable[[], object], *, threads: int = 1, pause_s: float = 0) -> Iterator[None]:
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(pause_s):
            action()

    with ThreadPoolExecutor(threads) as pool:
        loops = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            stopped.set()
        for loop in loops:
            loop.result()


def whole_revisions(members: list[Member]) -> None:
    writer, watcher, _ = members
    live = watcher.watch(**_under(b"w"), prev_kv=True)
    first = _fill(writer, b"w", 50, bytes(1_000))
    deleted = writer.delete(**_under(b"w")).header.revision
    assert len(next(watcher.watch(key=b"w/0", start_revision=deleted)).events) == 1
    for answers in live, watcher.watch(**_under(b"w"), start_revision=first):
        sizes: list[int] = []
        while sum(sizes) < 100 * _KEYS_PER_TXN:
            sizes += Counter(event.kv.mod_revision for event in next(answers).events).values()
        assert sizes == [_KEYS_PER_TXN] * 50 + [50 * _KEYS_PER_TXN], sizes


def fragments(members: list[Member]) -> None:
    writer, watcher, _ = members
    _fill(writer, b"f", 4, bytes(10_000))
    answers = watcher.watch(**_under(b"f"), prev_kv=True, fragment=True, filters=["NOPUT"])
    writer.delete(**_under(b"f"))
    parts = [next(answers)]
    while parts[-1].fragment:
        parts.append(next(answers))
    assert len(parts) > 1
    assert sum(len(part.events) for part in parts) == 4 * _KEYS_PER_TXN


def progress_never_passes_events(members: list[Member]) -> None:
    writer, watcher, _ = members
    first = _fill(writer, b"p", 40)
    watcher.range(key=b"p")  # now it has these revisions
    answers = watcher.watch(**_under(b"p"), start_revision=first)
    revisions = events = 0
    with _repeating(watcher.request_progress, pause_s=0.003), ThreadPoolExecutor(1) as pool:
        writing = pool.submit(_fill, writer, b"p", 40)
        while revisions < 80:
            answer = next(answers)
            events += len(answer.events)
            if answer.watch_id == -1:
                revisions = answer.header.revision - first + 1
                assert events == revisions * _KEYS_PER_TXN, f"{events} events in {revisions} revisions"
        writing.result()


def a_member_shows_its_own_writes(members: list[Member]) -> None:
    for member in members * 100:
        revision = member.put(key=b"own").header.revision
        assert member.range(key=b"own", serializable=True).kvs[0].mod_revision == revision


def nested_transactions_are_atomic(members: list[Member]) -> None:
    inner = {
        "compare": [{"key": b"flip", "target": "VALUE", "value": b"1"}],
        "success": [{"request_put": {"key": b"flip", "value": b"0", "prev_kv": True}}],
        "failure": [{"request_put": {"key": b"flip", "value": b"1", "prev_kv": True}}],
    }

    def flip(member: Member) -> None:
        done = member.txn(success=[{"request_txn": inner}]).responses[0].response_txn
        assert done.succeeded == (done.responses[0].response_put.prev_kv.value == b"1")

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(flip, members * 200))


def ignore_lease_on_a_busy_key(members: list[Member]) -> None:
    members[0].put(key=b"busy")
    with _repeating(lambda: members[0].put(key=b"busy"), threads=8):
        for member in members * 4:
            assert member.put(key=b"busy", ignore_lease=True, prev_kv=True).prev_kv.key == b"busy"


def many_reads_at_once(members: list[Member]) -> None:
    _fill(members[0], b"r", 40)
    calls = [members[1].start_range(**_under(b"r"), limit=1) for _ in range(2_000)]
    assert {call.result().count for call in calls} == {40 * _KEYS_PER_TXN}


def many_watch_streams(members: list[Member]) -> None:
    request = etcd.WatchRequest(create_request={"key": b"s"})
    streams = [members[2].open_watch(iter([request]), timeout=HANG_S) for _ in range(1_100)]
    for answer in map(next, streams):
        assert (answer.created, answer.canceled) == (True, False), answer


def pings_every_five_seconds(members: list[Member]) -> None:
    options = ("grpc.keepalive_time_ms", 5_100), ("grpc.http2.max_pings_without_data", 0)
    with closing(Member(members[0].endpoint, members[0].pid, *options)) as pinging:
        answers = pinging.watch(key=b"ping")
        time.sleep(24)  # a server that minds these pings hangs up at the fourth
        members[0].put(key=b"ping")
        assert next(answers).events


def without_a_leader(members: list[Member]) -> None:
    alone, *others = members
    strict, patient = alone.watch(("hasleader", "true"), key=b"l"), alone.watch(key=b"l")
    with ExitStack() as paused:
        for other in others:
            os.kill(other.pid, signal.SIGSTOP)
            paused.callback(os.kill, other.pid, signal.SIGCONT)
        assert strict.details() == "etcdserver: no leader", strict.details()
        assert alone.range(key=b"l", serializable=True).count == 0
        assert len(alone.members().members) == 3
        put = alone.start_put(key=b"l")
        time.sleep(2.5)  # the put must wait through several election timeouts
    assert put.result().header.revision == next(patient).events[0].kv.mod_revision


_TESTS = (
    whole_revisions,
    fragments,
    progress_never_passes_events,
    a_member_shows_its_own_writes,
    nested_transactions_are_atomic,
    ignore_lease_on_a_busy_key,
    many_reads_at_once,
    many_watch_streams,
    pings_every_five_seconds,
    without_a_leader,
)


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        for test in _TESTS:
            if not re.search(trial.match, test.__name__):
                continue
            members = [Member(endpoint, nodes.pid(node)) for node, endpoint in enumerate(nodes.endpoints)]
            with trial.test(test.__name__):
                test(members)
            for member in members:
                member.close()
