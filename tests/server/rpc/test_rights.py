"""Users who lose their rights or change their tokens, and what the log says of users."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest

import raftstate
from raftstate.errors import UnauthenticatedError
from raftstate.pb.v1 import (
    cluster_pb2,
    common_pb2,
    kv_pb2,
    pipeline_pb2,
    users_pb2,
)
from raftstate.protocol import wrapped_keys
from raftstate.server.machine.rows.user_records import PutRole, PutUser, RemoveUser, Right, RotateToken
from raftstate.server.rpc.access import Caller, Gate, Proof, hash_of
from tests.server.rpc.fake_node import FakeNode
from tests.server.rpc.guarded import KEY, Guarded, token_of, trailer_of


@pytest.mark.parametrize("name", ["Pipeline/Write", "KV/Read", "Watch/Watch"])
async def test_a_silent_stream_ends_when_its_user_is_removed(guarded: Guarded, name: str) -> None:
    call = guarded.channel.stream_stream(f"/raftstate.v1.{name}")(
        metadata=(("authorization", f"Bearer {token_of('rw a/')}"),)
    )
    reading = asyncio.ensure_future(call.read())
    await guarded.change(PutRole("role0", [Right("r", b"elsewhere/")]))  # does not concern this stream
    await guarded.change(RemoveUser("user2"))
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        assert await asyncio.wait_for(reading, 10) is not None
    assert trailer_of(ended.value).code == common_pb2.ERROR_CODE_UNAUTHENTICATED


async def test_a_client_continues_with_the_present_token_of_its_file(
    guarded: Guarded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client's streams began with the previous token."""
    file = tmp_path / "token"
    await guarded.change(RotateToken("user2", hash_of("old")))  # rw a/
    file.write_text("old")
    monkeypatch.setenv("RAFTSTATE_TOKEN_FILE", str(file))
    # A client uses no leader that has fewer entries than it has seen.
    status = guarded.node.status()
    status.last_log_index = 1_000
    monkeypatch.setattr(guarded.node, "status", lambda: status)
    async with raftstate.connect_async(f"127.0.0.1:{guarded.server.port}") as client:
        await asyncio.gather(client.put(KEY, b"1"), client.get(KEY))
        file.write_text("")  # as a shell's `>` leaves it for a moment
        async with client.watch(KEY) as watch:
            await guarded.change(RotateToken("user2", hash_of("new")))
            file.write_text("new")
            async with client.watch(KEY) as later:
                made, _ = await asyncio.gather(client.put(KEY, b"2"), client.get(KEY))
                assert [(await anext(each)).revision for each in (watch, later)] == [made.revision] * 2
            with monkeypatch.context() as patch:
                # If the node ended the stream just then, the put's outcome would rightly be unknown.
                patch.setattr(Caller, "end_stream", lambda *_: None)
                await guarded.change(RotateToken("user2", hash_of("newer")))
                calls = client.put(KEY, b"3"), client.get(KEY)
                failures = await asyncio.gather(*calls, return_exceptions=True)
            await guarded.change(RotateToken("user2", hash_of("newest")))
            failures += await asyncio.gather(anext(watch), return_exceptions=True)
            assert list(map(type, failures)) == [UnauthenticatedError] * 3


async def test_a_stream_whose_user_is_removed_as_it_begins_is_ended(guarded: Guarded) -> None:
    caller = Caller(Gate(guarded.node), Proof(token_of("rw a/")))

    async def stream() -> None:
        async with asyncio.timeout(10):
            with caller.streaming():
                await guarded.change(RemoveUser("user2"))
                await asyncio.Event().wait()

    with pytest.raises(UnauthenticatedError):
        await stream()


@pytest.mark.parametrize(
    ("right", "needs", "code"),
    [
        ("rw a/", b"a/key", "NEEDED_KEY_MISSING"),
        ("rw a/", b"b/key", "PERMISSION_DENIED"),
        ("w a/", b"a/key", "PERMISSION_DENIED"),
    ],
)
async def test_a_put_takes_the_right_to_read_the_key_that_it_needs(
    guarded: Guarded, right: str, needs: bytes, code: str
) -> None:
    batch = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": KEY, "needs": needs}}])
    for name, request in (("KV/Put", kv_pb2.PutRequest(key=KEY, needs=needs)), ("Pipeline/Write", batch)):
        refused = await guarded.ask(name, request, token_of(right))
        assert common_pb2.ErrorCode.Name(refused.code) == f"ERROR_CODE_{code}"


async def test_deleting_a_wrapped_key_takes_the_right_to_erase(guarded: Guarded) -> None:
    await guarded.change(PutRole("keys", [Right("rw", wrapped_keys.PREFIX)]))
    await guarded.change(PutUser("app", ["keys"], is_new=True, token_hash=hash_of("app's")))
    delete = {"key": wrapped_keys.PREFIX + b"ann"}
    batch = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "txn": {"success": [{"delete": delete}]}}])
    for name, request in (("KV/Delete", kv_pb2.DeleteRequest(**delete)), ("Pipeline/Write", batch)):
        refused = await guarded.ask(name, request, "app's")
        assert refused.code == common_pb2.ERROR_CODE_PERMISSION_DENIED
        assert "erase" in refused.message


async def test_the_log_does_not_name_a_key_that_a_user_may_not_erase(
    guarded: Guarded, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftstate")
    token, key = token_of("erase"), b"a/patient-7"
    batch = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "erase": {"key": key}}])
    for name, request in (("KV/Erase", kv_pb2.EraseRequest(key=key)), ("Pipeline/Write", batch)):
        refused = await guarded.ask(name, request, token)
        assert refused is not None
        assert "patient" in refused.message
    told = [message for message in caplog.messages if "administration" in message]
    assert ["PERMISSION_DENIED" in line for line in told] == [True, True]
    assert "patient" not in "".join(caplog.messages)


async def test_reading_the_users_for_a_backup_is_logged(
    guarded: Guarded, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftstate")
    assert await guarded.ask("Users/Export", users_pb2.UserExportRequest(), "root's") is None
    [told] = [message for message in caplog.messages if "administration" in message]
    assert all(each in told for each in ("user=root", "Users/Export", "done"))


async def test_the_log_names_a_user_who_replaces_his_own_token(
    guarded: Guarded, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftstate")
    rotate = users_pb2.UserChangeRequest(rotate={"name": "root", "token_hash": b"\x07" * 32})
    assert await guarded.ask("Users/Change", rotate, "root's") is None
    [told] = [message for message in caplog.messages if "administration" in message]
    assert "user=root" in told


def test_a_call_without_an_address_is_logged_as_unknown() -> None:
    """The connection may already be gone when its address is needed."""
    assert Caller(Gate(FakeNode())).address == "(unknown)"
    assert Caller().address == "(this process)"


async def test_changes_of_the_cluster_are_logged(guarded: Guarded, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftstate")
    secret_key = b"a/patient-7"
    batch = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "erase": {"key": secret_key}}])
    remove = users_pb2.UserChangeRequest(remove={"name": "user3"})
    rotate = users_pb2.UserChangeRequest(rotate={"name": "user4", "token_hash": b"\x07" * 32})
    await guarded.ask("Users/Change", remove, "root's")
    await guarded.ask("Users/Change", rotate, "root's")
    await guarded.ask("Pipeline/Write", batch, "root's")
    await guarded.ask("Pipeline/Write", batch, token_of("rw a/"))
    await guarded.ask(
        "Cluster/MemberRemove", cluster_pb2.MemberRemoveRequest(names=["n9"]), token_of("users")
    )
    lines = [record.getMessage() for record in caplog.records]
    told = [line for line in lines if "administration" in line]
    calls = ["Users/Change", "Users/Change", "KV/Erase", "KV/Erase", "Cluster/MemberRemove"]
    assert [call in line for call, line in zip(calls, told, strict=True)] == [True] * 5
    assert ["done" in line for line in told] == [True, True, True, False, False]
    assert "root" in told[0]
    assert "remove=(name=user3)" in told[0]
    assert "patient" not in "".join(told)
    assert "token_hash" not in "".join(told)


async def test_refused_users_are_counted_also_on_streams(guarded: Guarded) -> None:
    writes = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": b"other"}}])
    await guarded.ask("Pipeline/Write", writes, token_of("rw a/"))
    await guarded.ask("KV/Put", kv_pb2.PutRequest(key=b"other"), token_of("rw a/"))
    await guarded.ask("KV/Put", kv_pb2.PutRequest(key=KEY), token_of("rw a/"))
    assert guarded.server.meter.refusals == {"unauthenticated": 0, "permission_denied": 2}
    await guarded.ask("KV/Put", kv_pb2.PutRequest(key=KEY), "nobody's")
    assert guarded.server.meter.refusals["unauthenticated"] > 0


async def test_a_certificate_that_names_no_user_is_told_so(guarded) -> None:
    caller = Caller(Gate(guarded.node), Proof(certificate="stranger"))
    with pytest.raises(UnauthenticatedError, match="the certificate's name 'stranger' is no user"):
        await caller.rights()
