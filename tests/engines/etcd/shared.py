"""An etcd with two tenants. The tests are one of them, with only the rights that the manual names."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.etcd_server import EtcdServer

PASSWORD = " sécret: of the app "
ROOT = "--user=root:root"
OTHER = "--user=other:other"


def log_in(patch: pytest.MonkeyPatch) -> None:
    """Give new clients the user `app`."""
    patch.setenv("RAFTSTATE_ETCD_USER", "app")
    patch.setenv("RAFTSTATE_ETCD_PASSWORD", PASSWORD)


def add_users(server: EtcdServer) -> None:
    """Add the users, each with the prefix of its name, and turn authentication on."""
    for user, password in (("root", "root"), ("other", "other"), ("app", PASSWORD)):
        server.etcdctl("user", "add", user, f"--new-user-password={password}")
        server.etcdctl("role", "add", user)
        server.etcdctl("user", "grant-role", user, user)
    for role, prefix in (("other", b"other/"), ("app", b"app/"), ("app", b"\xff\xffraftstate/")):
        server.etcdctl("role", "grant-permission", role, "--prefix", "readwrite", prefix)
    server.etcdctl("auth", "enable")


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
