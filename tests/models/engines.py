"""Stores of each engine, which the tests of a file share.

Random programs run on an embedded one, and in `make test-all` on the other engines.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftstate.supervisor import LocalCluster
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.sqlite_file import ON_SQLITE

_LONG = pytest.mark.slow, pytest.mark.processes

with_seeds = pytest.mark.parametrize(
    ("shared_url", "seeds"),
    [
        ("embedded", range(1)),
        pytest.param("embedded", range(1, 4), marks=pytest.mark.slow),
        pytest.param("embedded", range(4, 7), marks=pytest.mark.slow),
        pytest.param("three nodes", range(7, 10), marks=_LONG),
        pytest.param("etcd", range(10, 13), marks=[*_LONG, needs_etcd]),
        pytest.param("postgres", range(13, 14), marks=ON_POSTGRES),
        pytest.param("sqlite", range(13, 14), marks=ON_SQLITE),
    ],
    indirect=["shared_url"],
    ids=str,
)


@pytest.fixture(scope="module")
def shared_url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("store")
    if request.param == "embedded":
        yield f"embedded:{folder}"
    elif request.param == "sqlite":
        yield f"sqlite:///{folder}/state.db"
    elif request.param == "postgres":
        yield request.getfixturevalue("postgres").new_url()
    else:
        with EtcdServer(folder) if request.param == "etcd" else LocalCluster(folder, port=0) as server:
            yield server.url


class Engines:
    """The stores by kind. Each starts when its URL is first requested."""

    def __init__(self, folder: Path, running: ExitStack) -> None:
        self._folder = folder
        self._running = running
        self._urls: dict[str, str] = {}

    def url(self, kind: str) -> str:
        """Return the store's URL for `raftstate.connect`."""
        if kind not in self._urls:
            self._urls[kind] = self._start(kind)
        return self._urls[kind]

    def _start(self, kind: str) -> str:
        folder = self._folder / kind
        if kind == "embedded":
            return f"embedded:{folder}"
        if kind == "sqlite":
            return f"sqlite:///{folder}"
        if kind == "etcd":
            folder.mkdir()
            return self._running.enter_context(EtcdServer(folder)).url
        cluster = self._running.enter_context(LocalCluster(folder, nodes=1, port=0))
        cluster.wait_for_leader()
        return cluster.url


@pytest.fixture(scope="module")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engines]:
    with ExitStack() as running:
        yield Engines(tmp_path_factory.mktemp("engines"), running)
