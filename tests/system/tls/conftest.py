"""Certificates, made with the functions behind `raftstate certs`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate.cli.cluster import certs
from raftstate.supervisor import LocalCluster

LOOPBACK = "127.0.0.1"


class Authority:
    """A certificate authority in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        certs.init(folder)

    def issue(self, name: str, *hosts: str) -> Path:
        """Issue a certificate, and return its folder. Without hosts, it is a client's certificate."""
        certs.issue(name, list(hosts), self.folder)
        return self.folder / name


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "certs")


@pytest.fixture
def other_authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "others")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three node processes without TLS."""
    with LocalCluster(tmp_path / "cluster", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster
