"""Go's client resumes a stream only after UNAVAILABLE or INTERNAL, and logs in before it does."""

from dataclasses import replace

import grpc
import pytest

from raftstate import errors
from raftstate.protocol.limits import FILES_FIELD, MEMORY_FIELD, SPACE_FIELD
from raftstate.server.machine.rows.user_records import PutUser, RemoveUser
from raftstate.server.rpc.access import hash_of
from raftstate.server.rpc.etcd import watch
from raftstate.server.rpc.etcd.errors import translate
from raftstate.server.rpc.refusals import ROWS, refusal_of_error
from tests.server.rpc.etcd.doors import Refused

FINAL = errors.InvalidArgumentError, errors.UnauthenticatedError, errors.PermissionDeniedError
STREAMS = {
    "Watch": {"create_request": {"key": b"a/1"}},
    "LeaseKeepAlive": {"ID": 7},
    "Observe": {"name": b"a/e"},
}


@pytest.mark.parametrize("kind", [row.error for row in ROWS if row.error])
def test_only_a_final_reason_gives_a_stream_or_its_login_a_final_status(kind):
    for field in "", FILES_FIELD, MEMORY_FIELD, SPACE_FIELD:
        for write in True, False:
            refusal = refusal_of_error(kind("ours", field=field), write=write)
            status = translate(refusal, is_resumed=True, has_token=True)
            assert (status == (grpc.StatusCode.UNAVAILABLE, "ours")) == (kind not in FINAL)


async def opened(rig, method):
    stream = rig.grpc.open(method)
    await stream.write(STREAMS[method])
    await stream.read()
    return stream


@pytest.mark.parametrize("method", STREAMS)
@pytest.mark.parametrize("change", ["first administrator", "removed user"])
async def test_a_stream_that_was_let_in_resumes_after_the_users_have_changed(rig, method, change):
    await rig.own.put(b"a/e/1")
    if change == "removed user":
        await rig.add_users()
        rig.grpc.token = "app"
    stream = await opened(rig, method)
    first = PutUser("root", ["admin"], is_new=True, token_hash=hash_of("root"))
    await rig.change_users(RemoveUser("app", False) if change == "removed user" else first)
    assert await stream.code() is grpc.StatusCode.UNAVAILABLE
    final = grpc.StatusCode.UNAUTHENTICATED if rig.grpc.token else grpc.StatusCode.INVALID_ARGUMENT
    assert await rig.grpc.open(method).code() is final


async def test_a_login_without_a_leader_has_none_of_etcds_texts(rig, monkeypatch):
    async def fail(_timeout_s):
        raise errors.NoLeaderError("no leader is known")

    monkeypatch.setattr(rig.server._gateway._node, "confirm", fail)
    with pytest.raises(Refused, match=r"^UNAVAILABLE: no leader is known"):
        await rig.grpc.call("Authenticate", name="app", password="app")


@pytest.mark.parametrize("case", ["resumed", "new watch", "old stream", "greedy stream"])
async def test_the_limit_of_watches_ends_only_a_stream_that_may_be_resuming(rig, monkeypatch, case):
    monkeypatch.setattr(watch, "RESUME_S", 0 if case == "old stream" else 600)
    rig.service.watch_hub.limits = replace(rig.service.watch_hub.limits, watches=2)
    streams = [await opened(rig, "Watch") for _ in range(2)]
    stream = streams[0] if case == "greedy stream" else rig.grpc.open("Watch")
    await stream.write({"create_request": {"key": b"k", "start_revision": int(case != "new watch")}})
    if case == "resumed":
        assert await stream.code() is grpc.StatusCode.UNAVAILABLE
    else:
        assert "its limit" in (await stream.read()).cancel_reason
