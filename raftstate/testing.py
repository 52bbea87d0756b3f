"""pytest fixtures for programs that use raftstate. In a conftest.py:

    pytest_plugins = ["raftstate.testing"]

Tests can then use `raftstate_store`, a client of a new embedded store (fast: no process, no port), or
`raftstate_cluster`, three new node processes on free ports, for tests that kill or restart nodes:

    def test_a_job_is_done_once(raftstate_store):
        raftstate_store.put("jobs/1", b"queued")

    def test_a_job_survives_the_leader(raftstate_cluster):
        with raftstate.connect(raftstate_cluster.url) as store: ...
        raftstate_cluster.kill(raftstate_cluster.wait_for_leader())

`raftstate_jobs` runs jobs without waiting for their sleeps and timeouts:

    def test_an_order_is_refunded(raftstate_store, raftstate_jobs):
        job = raftstate_store.queue(order).add(Order(["book"]))
        raftstate_jobs.run(raftstate_store, order, pack)

For asyncio, pass `raftstate_url`, the URL of a new embedded store, to `raftstate.connect_async`.

`JobDriver` and `LocalCluster` also work without pytest.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from raftstate._connect import connect
from raftstate.client import Client
from raftstate.client.jobs.driver import JobDriver
from raftstate.config.platforms import RUNS_NODES
from raftstate.supervisor import LocalCluster

try:
    from pytest import fixture  # noqa: PT013 - so that there can be a stand-in
except ModuleNotFoundError:

    def fixture(function: object) -> object:  # type: ignore[no-redef]
        """Leave a function as it is. Only pytest would call it."""
        return function


@fixture
def raftstate_jobs() -> JobDriver:
    """Runs jobs until none can go on, and skips the time for which they wait; see `JobDriver`.

    Set `raftstate_jobs.replay = True` to find effects outside steps. A job that ends up on hold causes a
    `RuntimeWarning`.
    """
    return JobDriver()


@fixture
def raftstate_url(tmp_path: Path) -> str:
    """The URL of a new, empty embedded store for this test. The first client opens it.

    On Windows, it is a SQLite file.
    """
    if not RUNS_NODES:
        return f"sqlite:///{tmp_path / 'raftstate-store.db'}"
    return f"embedded:{tmp_path / 'raftstate-store'}"


@fixture
def raftstate_store(raftstate_url: str) -> Iterator[Client]:
    """A client of a new, empty embedded store for this test."""
    with connect(raftstate_url) as store:
        yield store


@fixture
def raftstate_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three new node processes for this test, with a leader, on free loopback ports.

    Pass `.url` to `raftstate.connect`. Use `.kill(name)`, `.restart(name)` and `.wait_for_leader()` to break
    and repair the cluster.
    """
    with LocalCluster(tmp_path / "raftstate-cluster", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster
