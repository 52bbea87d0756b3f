"""Every difference between a node and etcd that the comparison avoids or overlooks, with its reason."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from itertools import groupby, permutations, product

from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as pb
from tests.proofs.etcd_answers.doors import Json


def why_not_sent(request: Message, *, is_watched: bool, compacted: int) -> str:
    """Return why the servers may answer a request differently; empty: they may not."""
    if isinstance(request, pb.CompactRequest) and is_watched:
        return "a compaction races with open watches, on both servers"
    if isinstance(request, pb.WatchCreate) and 0 < request.start_revision == compacted:
        return "etcd 3.4 loses the deletes of the revision at which it was compacted"
    for part in _parts(request):
        if isinstance(part, pb.TxnRequest) and any(map(_hides_second_write, (part.success, part.failure))):
            return "a transaction may not put and delete one key, but etcd overlooks some that do"
        if (
            isinstance(part, pb.Compare)
            and part.target == part.LEASE
            and part.result in (part.LESS, part.GREATER)
        ):
            return "a node orders negative lease ids after all others"
        if (
            isinstance(part, pb.RangeRequest)
            and part.range_end
            and part.limit > 0
            and part.sort_target
            and not part.sort_order
        ):
            return "with a sort target but no order, etcd applies the limit before it sorts"
    return ""


def name_different_faults(request: Message, ours: Json, theirs: Json) -> bool:
    """A request may have faults of two kinds. Both servers refuse it, but they check in another order."""
    possible = set()
    for part in _parts(request):
        if isinstance(part, pb.PutRequest) and part.lease:
            possible.add("etcdserver: requested lease not found")
        if isinstance(part, pb.PutRequest) and (part.ignore_value or part.ignore_lease):
            possible.add("etcdserver: key not found")
        if isinstance(part, pb.RangeRequest) and part.revision:
            possible.add("etcdserver: mvcc: required revision")
    named = {kind for kind in possible for each in (ours, theirs) if each.get("message", "").startswith(kind)}
    return len(named) == 2


def comparable(method: str, answer: Json) -> Json:
    """Return an answer without the parts that may differ."""
    answer = dict(answer)
    if "header" in answer:
        # The ids and the term belong to each cluster. They only have to be there.
        own = {name: "some" for name in ("cluster_id", "member_id", "raft_term") if name in answer["header"]}
        answer["header"] = answer["header"] | own
    if "compact_revision" in answer:
        answer["header"].pop("revision", None)  # etcd leaves it out when it cancels a compacted watch
    if method == "LeaseTimeToLive" and int(answer.get("TTL", 0)) > 0:
        answer["TTL"] = "some"  # the servers are asked at different moments
    # Builds of etcd differ in these two, by the version of their gateway's library.
    if "error" in answer and answer["error"] == answer.get("message"):
        del answer["error"]
    if answer.get("status") == HTTPStatus.PRECONDITION_FAILED:
        answer["status"] = HTTPStatus.BAD_REQUEST
    # etcd promises no order for these two.
    if "keys" in answer:
        answer["keys"] = sorted(answer["keys"])
    if "leases" in answer:
        answer["leases"] = sorted(answer["leases"], key=str)
    return answer


def revisions_of(message: Json) -> list[Json]:
    """Return the events of a watch's message, by revision. Timing decides which revisions share a message."""
    by_revision = groupby(message.get("events", []), lambda event: event["kv"]["mod_revision"])
    return [{"revision": int(revision), "events": list(events)} for revision, events in by_revision]


def _parts(request: Message) -> Iterator[Message]:
    """Yield a request, and all compares and requests inside it."""
    if isinstance(request, pb.RequestOp):
        request = getattr(request, request.WhichOneof("op"))
    yield request
    if isinstance(request, pb.TxnRequest):
        for part in (*request.compare, *request.success, *request.failure):
            yield from _parts(part)


def _hides_second_write(branch: Sequence[pb.RequestOp]) -> bool:
    """etcd's check misses a delete without an end, and a nested delete after a nested put."""
    for (put_at, putting), (delete_at, deleting) in permutations(enumerate(branch), 2):
        are_nested = putting.HasField("request_txn") and deleting.HasField("request_txn")
        for put, delete in product(_parts(putting), _parts(deleting)):
            if (
                isinstance(put, pb.PutRequest)
                and isinstance(delete, pb.DeleteRequest)
                and put.key >= delete.key
            ):
                is_covered = put.key < (delete.range_end or delete.key + b"\0")
                if delete.range_end == b"\0" or (is_covered and are_nested and put_at < delete_at):
                    return True
    return False
