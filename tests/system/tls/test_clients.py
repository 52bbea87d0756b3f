"""Tests clients of a node with TLS over real sockets, and the messages about wrong settings."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest
from cryptography import x509

import raftstate
from raftstate._util import tls
from raftstate._util.tls import CA_FILE, Certificates, Loaded
from raftstate.admin.doctor import cluster as doctor
from raftstate.admin.doctor import host
from raftstate.admin.doctor.finding import Verdict
from raftstate.cli.cluster import certs, make_certificates
from raftstate.client.connection import channels
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.grpc_failures import fault_at
from raftstate.client.connection.methods import STATUS
from raftstate.config.folder import keep_settings
from raftstate.config.owner_token import owner_token
from raftstate.config.sources import load_settings
from raftstate.errors import ConfigError, PermissionDeniedError, UnauthenticatedError
from raftstate.pb.v1 import cluster_pb2, kv_pb2, kv_pb2_grpc
from raftstate.supervisor import free_ports
from tests.support.line import Line
from tests.support.waiting import until_async
from tests.system.tls.conftest import LOOPBACK, Authority

Serve = Callable[..., AbstractContextManager[str]]


@pytest.fixture
def node(authority: Authority) -> Path:
    return authority.issue("n1", LOOPBACK)


@pytest.fixture
def serve(tmp_path: Path) -> Serve:
    """Return a function that serves a node with some settings in this process, and yields its host:port."""

    @contextmanager
    def served(**settings: str | bool) -> Iterator[str]:
        folder = tmp_path / "node"
        raftstate.connect(f"embedded:{folder}").close()
        keep_settings(folder / "node.toml", settings)
        address = f"{LOOPBACK}:{free_ports(1)[0]}"
        with raftstate.connect(f"embedded:{folder}?listen={address}"):
            yield address

    return served


@pytest.mark.gate
async def test_all_clients_work_over_tls(serve: Serve, node: Path, authority: Authority) -> None:
    user = authority.issue("user")
    with serve(tls=str(node)) as address:
        async with raftstate.connect_async(address, tls=user) as store:
            await store.put("k", b"1")
            async with store.watch("k", start_revision=1) as events:
                assert (await anext(aiter(events))).value == b"1"


@pytest.mark.gate
def test_an_intermediate_ca_may_be_the_only_one_that_is_trusted(serve: Serve, tmp_path: Path) -> None:
    """Another authority signed it, which neither side knows."""
    folder, key, other = tmp_path / "between", make_certificates._new_key(), make_certificates._new_key()
    builder = make_certificates._builder(
        make_certificates._named("between"), make_certificates._named("root"), key, days=9
    ).add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    folder.mkdir()
    make_certificates._write(folder / certs.CA_KEY_FILE, make_certificates._key_pem(key))
    make_certificates._write(folder / CA_FILE, make_certificates._sign(builder, other))
    certs.issue("n1", [LOOPBACK], folder)
    certs.issue("app", None, folder)
    with serve(tls=str(folder / "n1")) as address, raftstate.connect(address, tls=folder / "app") as store:
        store.put("k", b"1")  # over gRPC, and then over the port for streams
        assert store.get("k").value == b"1"


@pytest.mark.gate
def test_certificates_can_be_given_in_the_url_and_in_the_environment(
    serve: Serve, node: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = authority.issue("user")
    with serve(tls=str(node)) as address:
        with raftstate.connect(f"{address}?tls={user}") as store:
            store.put("k", b"1")
        monkeypatch.setenv("RAFTSTATE_TLS", str(user))
        with raftstate.connect(address) as store:
            assert store.get("k").value == b"1"


@pytest.mark.gate
def test_a_client_needs_no_certificate_if_the_node_asks_for_none(
    serve: Serve, node: Path, authority: Authority
) -> None:
    with (
        serve(tls=str(node), client_certificates=False) as address,
        raftstate.connect(address, tls=authority.folder / CA_FILE) as store,
    ):
        store.put("k", b"1")


@pytest.mark.gate
def test_a_client_certificate_authenticates_the_user_with_its_name(
    serve: Serve, node: Path, authority: Authority, tmp_path: Path
) -> None:
    bob, eve = authority.issue("bob"), authority.issue("eve")
    with serve(tls=str(node)) as address:
        owner = owner_token(tmp_path / "node" / "data")
        with raftstate.connect(address, tls=bob, token=owner) as store:
            store.set_role("jobs", ["rw jobs/"])
            store.add_user("bob", ["jobs"])
            store.add_user("root", ["admin"])
        with raftstate.connect(address, tls=bob) as store:
            store.put("jobs/1", b"1")  # uses the client's own protocol
            store.status()  # uses gRPC
            with pytest.raises(PermissionDeniedError, match="user bob lacks"):
                store.get("secret")
        with raftstate.connect(address, tls=eve) as store, pytest.raises(UnauthenticatedError):
            store.get("jobs/1")


@pytest.mark.gate
def test_while_tls_is_optional_a_port_accepts_clients_with_and_without_it(
    serve: Serve, node: Path, authority: Authority
) -> None:
    user = authority.issue("user")
    with (
        serve(tls=str(node), tls_optional=True) as address,
        raftstate.connect(address, tls=user) as safe,
        raftstate.connect(address) as plain,
    ):
        safe.put("k", b"1")
        assert plain.get("k").value == b"1"


@pytest.mark.gate
@pytest.mark.parametrize("optional", [True, False])
def test_doctor_says_who_may_use_a_cluster(
    serve: Serve, node: Path, authority: Authority, tmp_path: Path, optional: bool
) -> None:
    user = authority.issue("user")

    def findings(address: str) -> dict[str, Verdict]:
        return {each.check: each.verdict for each in doctor.diagnose(address, 10, must_run=True, tls=user)}

    with serve(tls=str(node), tls_optional=optional) as address:
        found = findings(address)
        assert (found["users"], found["TLS"]) == (Verdict.NOTE, Verdict.WARNING if optional else Verdict.OK)
        with raftstate.connect(address, tls=user, token=owner_token(tmp_path / "node/data")) as owner:
            owner.add_user("user", ["admin"])
        assert findings(address)["users"] is Verdict.OK


@pytest.mark.gate
@pytest.mark.parametrize("optional", [True, False])
async def test_the_log_has_the_client_s_address(
    serve: Serve, node: Path, optional: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftstate")
    settings: dict[str, str | bool] = {"tls": str(node), "tls_optional": True} if optional else {}
    with serve(**settings) as served:
        async with (
            Line(int(served.rpartition(":")[2]), source="127.0.0.2").open() as address,
            grpc.aio.insecure_channel(address) as channel,
        ):
            request = kv_pb2.EraseRequest(key=b"k")
            await kv_pb2_grpc.KVStub(channel).Erase(request, timeout=30, wait_for_ready=True)
            await until_async(lambda: "administration" in caplog.text)  # another thread writes the log
    [told] = [message for message in caplog.messages if "administration" in message]
    assert re.search(r"\b127\.0\.0\.2:\d+", told)


@pytest.mark.gate
def test_a_client_with_wrong_certificates_gets_the_reason_at_once(
    serve: Serve, node: Path, authority: Authority, other_authority: Authority
) -> None:
    mixed = other_authority.issue("mixed")
    shutil.copy(authority.folder / CA_FILE, mixed / CA_FILE)
    user = authority.issue("user")
    with serve(tls=str(node)) as address:
        elsewhere = address.replace(LOOPBACK, "localhost")
        for url, given, told in (
            (address, "", f"{address} speaks TLS: give tls="),
            (address, authority.folder / CA_FILE, f"{address} requires a certificate, and none was sent"),
            (address, other_authority.issue("user"), "is not from the CA that is trusted here"),
            (elsewhere, user, f"the certificate of {elsewhere} is for another host"),
        ):
            with (
                raftstate.connect(url, tls=given, timeout=8) as store,
                pytest.raises(ConfigError) as refused,
            ):
                store.put("k", b"1")
            assert told in refused.value.message
        # This certificate does not fit its CA. The client notices that before it sends anything.
        with pytest.raises(ConfigError, match="is not from the CA that is trusted here"):
            raftstate.connect(address, tls=mixed)


class Expired(Certificates):
    """Certificates that have expired since the client read them."""

    def now(self) -> Loaded:
        return super().now()._replace(expires_s=0)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "told"),
    [(Certificates, "refuses the certificate in {}: issue one with the CA"), (Expired, "{} has expired")],
)
async def test_a_client_whose_certificate_is_refused_gets_the_reason(
    serve: Serve,
    node: Path,
    authority: Authority,
    other_authority: Authority,
    kind: type[Certificates],
    told: str,
) -> None:
    user = other_authority.issue("user")
    with (user / CA_FILE).open("a") as trusted:
        trusted.write((authority.folder / CA_FILE).read_text())
    with serve(tls=str(node)) as address:
        assert told.format(user) in await fault_at(address, kind(user))


def test_the_error_of_a_tls_client_at_a_node_without_tls_says_so(serve: Serve, authority: Authority) -> None:
    with (
        serve() as address,
        raftstate.connect(address, tls=authority.issue("user"), timeout=8) as store,
        pytest.raises(ConfigError, match=f"{address} does not use TLS: leave out tls"),
    ):
        store.put("k", b"1")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse connections when the queue is full")
async def test_after_a_timeout_the_client_does_not_look_for_a_tls_problem(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []

    async def no_answer(address: str, certificates: object) -> str:
        asked.append(address)
        return ""

    monkeypatch.setattr(channels, "fault_at", no_answer)
    with contextlib.ExitStack() as sockets:
        listener = sockets.enter_context(socket.create_server((LOOPBACK, 0), backlog=0))
        for _ in range(3):  # fills the queue, so that the next connection gets no answer
            waiting = sockets.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        transport = channels.Channels(Certificates(node))
        address = f"{LOOPBACK}:{listener.getsockname()[1]}"
        with pytest.raises(RpcFailure, match="no answer"):
            await transport.unary(address, STATUS, cluster_pb2.StatusRequest(), 60)
        await transport.close()
    assert asked == []


@pytest.mark.gate
def test_a_node_uses_new_certificates_without_a_restart(
    serve: Serve, node: Path, other_authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "LOOK_S", 0.0)
    with serve(tls=str(node)) as address:
        for file in other_authority.issue("n1", LOOPBACK).iterdir():
            shutil.copy(file, node)
        with raftstate.connect(address, tls=other_authority.issue("user")) as store:
            store.put("k", b"1")


@pytest.mark.gate
@pytest.mark.parametrize("days", [10, None], ids=["valid", "of another authority"])
def test_doctor_compares_the_files_with_what_the_node_serves(
    serve: Serve,
    node: Path,
    other_authority: Authority,
    days: int | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def findings() -> list[tuple[Verdict, str]]:
        found = host.diagnose(settings)
        return [(each.verdict, each.found) for each in found if each.check == "served certificate"]

    monkeypatch.setattr(tls, "LOOK_S", 0.0)
    certs.issue("n1", [LOOPBACK], node.parent, days=10)
    copy = shutil.copytree(node, tmp_path / "copy")  # doctor's files, of which the node knows nothing
    file = copy / "tls.crt"
    with serve(tls=str(node)) as address:
        settings = load_settings(
            tmp_path / "node" / "node.toml", {"tls": str(copy), "listen_client": address}
        )
        assert findings() == [(Verdict.OK, f"{address} shows {file}")]
        if days:
            certs.issue("n2", [LOOPBACK], node.parent)
        renewed = node.with_name("n2") if days else other_authority.issue("n1", LOOPBACK)
        shutil.copytree(renewed, copy, dirs_exist_ok=True)
        [(verdict, found)] = findings()
        says = "it is valid for 10 days" if days else "it is invalid ("
        assert verdict is Verdict.WARNING
        assert found.startswith(f"{address} shows another certificate than {file}: {says}")
        shutil.copytree(renewed, node, dirs_exist_ok=True)
        assert findings() == [(Verdict.OK, f"{address} shows {file}")]
    assert findings() == []


@pytest.mark.gate
def test_the_metrics_take_a_new_token_and_keep_the_last_while_its_file_is_unusable(
    serve: Serve, tmp_path: Path
) -> None:
    def admits(token: str) -> bool:
        with contextlib.closing(HTTPConnection(LOOPBACK, port)) as connection:
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
            return connection.getresponse().status == 200

    port, file = free_ports(1)[0], tmp_path / "token"
    file.write_text("first")
    with serve(metrics_token_file=str(file), listen_metrics=f"{LOOPBACK}:{port}"):
        for text, valid in (("first", "first"), ("", "first"), ("second", "second")):
            file.write_text(text)
            assert list(filter(admits, ("", "first", "second"))) == [valid]


@pytest.mark.gate
def test_metrics_use_https_and_include_the_certificate_s_remaining_time(
    serve: Serve, node: Path, authority: Authority
) -> None:
    port = free_ports(1)[0]
    trusted = ssl.create_default_context(cafile=authority.folder / CA_FILE)
    with serve(tls=str(node), listen_metrics=f"{LOOPBACK}:{port}"):
        with urllib.request.urlopen(f"https://{LOOPBACK}:{port}/metrics", context=trusted) as answer:
            [line] = re.findall(rb"\nraftstate_tls_certificate_remaining_seconds (.*)", answer.read())
        assert 364 < float(line) / 86_400 < 365
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(f"http://{LOOPBACK}:{port}/metrics")
        assert refused.value.read() == b"this port speaks HTTPS\n"
        refused.value.close()
