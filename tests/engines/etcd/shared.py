"""An etcd with two tenants. The tests are one of them, with only the rights that the manual names."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftstate.pb.etcd.rpc_pb2 import AuthenticateResponse
from tests.support.etcd_server import EtcdServer, needs_etcd

PASSWORD = " sécret: of the app "
ROOT = "--user=root:root"
OTHER = "--user=other:other"


def with_etcd(test):
    """Mark a test that takes a while on a real etcd."""
    return pytest.mark.gate(needs_etcd(pytest.mark.processes(test)))


def log_in(patch: pytest.MonkeyPatch) -> None:
    """Give new clients the user `app`."""
    patch.setenv("RAFTSTATE_ETCD_USER", "app")
    patch.setenv("RAFTSTATE_ETCD_PASSWORD", PASSWORD)


def _message(*fields: bytes) -> bytes:
    """Encode short fields with the numbers 1, 2 and so on. That is far quicker than starting etcdctl."""
    return b"".join(bytes([number << 3 | 2, len(field)]) + field for number, field in enumerate(fields, 1))


def _call(channel: grpc.Channel, method: str, *fields: bytes, token: str = "") -> bytes:
    call = channel.unary_unary(f"/etcdserverpb.Auth/{method}")
    return call(
        _message(*fields), timeout=60, metadata=[("token", token)] if token else [], wait_for_ready=True
    )


def add_users(server: EtcdServer) -> None:
    """Add the users, each with the prefix of its name, and turn authentication on."""
    with grpc.insecure_channel(server.addresses[0]) as channel:
        for user, password in ((b"root", b"root"), (b"other", b"other"), (b"app", PASSWORD.encode())):
            _call(channel, "UserAdd", user, password)
            _call(channel, "RoleAdd", user)
            _call(channel, "UserGrantRole", user, user)
        for role, prefix in ((b"other", b"other/"), (b"app", b"app/"), (b"app", b"\xff\xffraftstate/")):
            readwrite = b"\x08\x02" + _message(b"", prefix, prefix[:-1] + b"0")[2:]  # field 1 is a number
            _call(channel, "RoleGrantPermission", role, readwrite)
        _call(channel, "AuthEnable")


def set_password(server: EtcdServer, password: str = PASSWORD) -> None:
    """Set the password of `app`. Even the same one deletes its simple tokens, and outdates each JWT."""
    with grpc.insecure_channel(server.addresses[0]) as channel:
        token = AuthenticateResponse.FromString(_call(channel, "Authenticate", b"root", b"root")).token
        _call(channel, "UserChangePassword", b"app", password.encode(), token=token)


@contextmanager
def shared_etcd(
    folder: Path, members: int = 1, options: dict[str, str] | None = None
) -> Iterator[EtcdServer]:
    """Yield a shared etcd. At the end, check that the other tenant's keys and lease are untouched."""
    with EtcdServer(folder, members, {"bcrypt-cost": "4", **(options or {})}) as server:
        add_users(server)
        lease = f"{json.loads(server.etcdctl(OTHER, 'lease', 'grant', '86400', '-w=json'))['ID']:x}"
        server.etcdctl(OTHER, "put", "other/kept", "1")
        server.etcdctl(OTHER, "put", "other/leased", "2", f"--lease={lease}")
        before = _others_keys(server)
        yield server
        assert _others_keys(server) == before  # a key ends with its lease


def _others_keys(server: EtcdServer) -> Any:
    return json.loads(server.etcdctl(OTHER, "get", "--prefix", "other/", "-w=json"))["kvs"]
