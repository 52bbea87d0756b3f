"""A client logs in with a password, and again whenever its token has become stale."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.client.connection.channels import Channels
from raftstate.engines.etcd import logins, members
from raftstate.engines.etcd.calls import AUTHENTICATE
from raftstate.engines.etcd.credentials import credentials_from_environment
from tests.engines.etcd.conftest import Network
from tests.engines.etcd.shared import PASSWORD, ROOT, add_users, set_password, shared_etcd, with_etcd
from tests.support.etcd_server import EtcdServer, needs_etcd


def jwt(folder: Path, ttl: str = "1h") -> dict[str, str]:
    (folder / "jwt").write_text("a key for signing tokens")
    return {"auth-token": f"jwt,sign-method=HS256,priv-key={folder / 'jwt'},ttl={ttl}"}


def frames_of(error: BaseException) -> str:
    """Return a traceback with the local variables of raftstate's frames, as error trackers record it."""
    error.__traceback__ = error.__traceback__.tb_next  # the test's own frame
    return "".join(traceback.TracebackException.from_exception(error, capture_locals=True).format())


@pytest.fixture(params=["simple", "jwt"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[EtcdServer]:
    with shared_etcd(tmp_path, options=jwt(tmp_path) if request.param == "jwt" else {}) as server:
        yield server


@pytest.fixture
def logins_made(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The address of each login."""
    unary, made = Channels.unary, []

    async def count(channels, address, method, *others):
        if method is AUTHENTICATE:
            made.append(address)
        return await unary(channels, address, method, *others)

    monkeypatch.setattr(Channels, "unary", count)
    return made


@with_etcd
async def test_each_kind_of_call_logs_in_again(server: EtcdServer, logins_made: list[str]) -> None:
    async with raftstate.connect_async(server.url, timeout=30) as store, store.watch("app/a") as old:
        lease = await store.lease(600).grant()
        await store.put("app/leased", b"", lease=lease)

        set_password(server)
        before = len(logins_made)
        await asyncio.gather(*(store.put(f"app/{number}", b"") for number in range(50)))
        assert len(logins_made) == before + 1
        set_password(server)
        assert (await store.get("app/0")).version == 1
        set_password(server)
        await lease.renew()
        revision = (await store.put("app/a", b"1")).revision
        for start_revision in (None, revision + 1):
            set_password(server)
            async with store.watch("app/b", start_revision=start_revision) as new:
                await store.put("app/b", b"")
                assert (await new.next()).key == b"app/b"
        server.restart(server.addresses[0])
        await store.put("app/a", b"2")
        assert [(await old.next()).value for _ in range(2)] == [b"1", b"2"]
        await lease.revoke()


@with_etcd
async def test_a_write_whose_answer_was_lost_is_not_repeated_after_a_new_login(
    server: EtcdServer, network: Network
) -> None:
    async with raftstate.connect_async(server.url, timeout=30) as store:
        await store.put("app/a", b"0")
        network.lose_answers = 1
        write = asyncio.ensure_future(store.put("app/a", b"1", prev_kv=True))
        await network.has_lost.wait()
        set_password(server)
        assert (await write).prev_kv.value == b"0"
        assert (await store.get("app/a")).version == 2


@pytest.mark.slow
@needs_etcd
@pytest.mark.processes
async def test_tokens_that_expire_and_a_killed_leader_cost_no_write_and_no_event(
    tmp_path: Path, logins_made: list[str]
) -> None:
    with shared_etcd(tmp_path, members=3, options=jwt(tmp_path, "3s")) as server:
        async with (
            raftstate.connect_async(server.url, timeout=60) as store,
            store.watch("app/a") as watch,
            store.lease(10) as lease,
        ):
            count = 0
            for kills in (True, False):
                enough = len(logins_made) + 3
                while len(logins_made) < enough:
                    await store.put("app/a", b"%d" % count, lease=lease)
                    assert (await watch.next()).value == b"%d" % count
                    count += 1
                if kills:
                    server.kill(server.leader(ROOT))


@with_etcd
def test_a_forked_child_logs_in_and_again(server: EtcdServer) -> None:
    program = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=30)
store.put("app/a", b"parent")
if os.fork():
    sys.exit(os.wait()[1] != 0)
lease = store.lease(600).grant()
with store.watch("app/a") as old:
    for step in (lease.renew, lambda: store.put("app/b", b"")):
        input("ready\\n")
        step()
    input("ready\\n")
    with store.watch("app/a", start_revision=store.get("app/b").mod_revision) as new:
        store.put("app/a", b"child")
        print(old.next(30).value, new.next(30).value, "grpclib" in sys.modules)
"""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, server.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        while (line := child.stdout.readline()) == "ready\n":
            set_password(server)
            print(file=child.stdin, flush=True)
    assert (line, child.returncode) == ("b'child' b'child' True\n", 0)


@with_etcd
async def test_a_wrong_password_fails_each_call_and_a_mended_file_is_taken(
    url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    logins_made: list[str],
) -> None:
    caplog.set_level(logging.DEBUG)
    file = tmp_path / "password"
    file.write_text("wrong-sécret\n", "utf-8")
    monkeypatch.delenv("RAFTSTATE_ETCD_PASSWORD")
    monkeypatch.setenv("RAFTSTATE_ETCD_PASSWORD_FILE", str(file))
    monkeypatch.setattr(logins, "REFUSED_S", 3_600)
    logins_made.clear()
    async with raftstate.connect_async(url, timeout=30) as store:
        shown = repr(store)
        for call in (
            lambda: store.put("app/a", b""),
            lambda: store.get("app/a"),
            store.watch("app/a").__aenter__,
        ):
            with pytest.raises(raftstate.UnauthenticatedError, match="refuses the login") as refused:
                await call()
            shown += frames_of(refused.value)
        assert len(logins_made) == 1
        file.write_bytes(f"{PASSWORD}\r\n".encode())
        await store.put("app/a", b"")
    assert "cret" not in shown + caplog.text


@with_etcd
@pytest.mark.parametrize("was_idle", [False, True])
async def test_a_password_that_was_changed_ends_the_calls_of_a_running_client(
    server: EtcdServer, monkeypatch: pytest.MonkeyPatch, was_idle: bool
) -> None:
    if was_idle:
        monkeypatch.setattr(members, "QUIET_S", 0)
    async with raftstate.connect_async(server.url, timeout=30) as store:
        await store.put("app/a", b"")
        set_password(server, "another")
        for call in (lambda: store.put("app/a", b""), lambda: store.get("app/a")):
            with pytest.raises(raftstate.UnauthenticatedError):
                await call()


@with_etcd
async def test_a_password_file_that_can_t_be_read_for_a_moment_ends_no_call(
    etcd: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "password"
    file.write_text(PASSWORD, "utf-8")
    monkeypatch.delenv("RAFTSTATE_ETCD_PASSWORD")
    monkeypatch.setenv("RAFTSTATE_ETCD_PASSWORD_FILE", str(file))
    async with raftstate.connect_async(etcd.url, timeout=30) as store:
        await store.put("app/a", b"")
        for damage in (lambda: file.write_text(""), file.unlink):
            damage()
            set_password(etcd)
            await store.put("app/a", b"")
    assert caplog.text.count("uses the last password") == 2


@with_etcd
async def test_local_reads_go_on_without_a_quorum_although_other_calls_time_out(tmp_path: Path) -> None:
    """A timeout asks for a new login, and a login needs a quorum."""
    with EtcdServer(tmp_path, members=2, options={"bcrypt-cost": "4"}) as server:
        add_users(server)
        async with raftstate.connect_async(f"etcd://{server.addresses[0]}", timeout=10) as store:
            await store.put("app/a", b"1")
            server.kill(server.addresses[1])
            with pytest.raises(raftstate.RaftstateError):
                await store.get("app/a", timeout=3)
            assert (await store.get("app/a", consistency="local")).value == b"1"


@with_etcd
async def test_a_client_without_a_user_is_told_how_to_give_one(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTSTATE_ETCD_USER")
    monkeypatch.delenv("RAFTSTATE_ETCD_PASSWORD")
    async with raftstate.connect_async(url, timeout=30) as store:
        for call in (
            lambda: store.put("app/a", b""),
            lambda: store.get("app/a"),
            store.watch("app/a").__aenter__,
        ):
            with pytest.raises(
                raftstate.InvalidArgumentError, match=r"a user and a password; set RAFTSTATE_ETCD"
            ):
                await call()


@with_etcd
async def test_authentication_can_be_turned_on_and_off_while_a_client_runs(tmp_path: Path) -> None:
    with EtcdServer(tmp_path, options={"bcrypt-cost": "4"}) as server:
        async with raftstate.connect_async(server.url, timeout=30) as store:
            await store.put("app/a", b"")
            add_users(server)
            await store.put("app/a", b"")
            server.etcdctl(ROOT, "auth", "disable")
            await store.put("app/a", b"")
            assert (await store.get("app/a")).version == 3


@pytest.mark.parametrize(
    ("variables", "content", "says"),
    [
        ({"USER": "app"}, None, "needs both a user and a password"),
        ({"PASSWORD": "secret"}, None, "needs both a user and a password"),
        ({"USER": "app:secret"}, None, "takes only the user's name"),
        ({"USER": "app", "PASSWORD": "secret\udcff"}, None, "RAFTSTATE_ETCD_PASSWORD is not valid UTF-8"),
        (
            {"USER": "app", "PASSWORD_FILE": "secret"},
            None,
            "can't read the file in RAFTSTATE_ETCD_PASSWORD_FILE",
        ),
        ({"USER": "app", "PASSWORD_FILE": "file"}, b"\n", "must have one line"),
        ({"USER": "app", "PASSWORD_FILE": "file"}, b"app\nsecret", "must have one line"),
        ({"USER": "app", "PASSWORD_FILE": "file"}, b"secret\xff", "save it as UTF-8"),
    ],
)
def test_unusable_credentials_are_refused_and_not_repeated(
    variables: dict[str, str],
    content: bytes | None,
    says: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("RAFTSTATE_ETCD_USER")
    monkeypatch.delenv("RAFTSTATE_ETCD_PASSWORD")
    monkeypatch.chdir(tmp_path)
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTSTATE_ETCD_{name}", value)
    if content is not None:
        Path("file").write_bytes(content)
    with pytest.raises(raftstate.ConfigError, match=says) as refused:
        raftstate.connect_async("etcd://127.0.0.1:1")
    assert "secret" not in "".join(traceback.format_exception(refused.value))


def test_the_repr_of_credentials_has_no_password() -> None:
    assert repr(credentials_from_environment()) == "Credentials(user='app')"
