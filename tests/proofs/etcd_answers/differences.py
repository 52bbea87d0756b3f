"""Every difference between a node and etcd that the comparison avoids or overlooks, with its reason."""

from __future__ import annotations

from http import HTTPStatus
from itertools import groupby

from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as pb
from tests.proofs.etcd_answers.doors import Json


def why_not_sent(request: Message, *, is_watched: bool, compacted: int) -> str:
    """Return why the servers may answer a request differently; empty: they may not."""
    if isinstance(request, pb.CompactRequest) and is_watched:
        return "a compaction races with open watches, on both servers"
    return ""


def comparable(method: str, answer: Json) -> Json:
    """Return an answer without the parts that may differ."""
    answer = dict(answer)
    if "header" in answer:
        # The ids and the term belong to each cluster. They only have to be there.
        own = {name: "some" for name in ("cluster_id", "member_id", "raft_term") if name in answer["header"]}
        answer["header"] = answer["header"] | own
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
