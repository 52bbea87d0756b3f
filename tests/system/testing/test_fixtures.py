"""Tests the fixtures of raftstate.testing in a user's test suite."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytest_plugins = ["pytester"]


@pytest.fixture(autouse=True)
def _no_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Load no pytest plugins: the fixtures don't need any, and loading takes longer than the tests."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def run_suite(pytester: pytest.Pytester, tests: str) -> pytest.RunResult:
    """Run tests in another process with a conftest.py that loads the fixtures."""
    pytester.makeconftest('pytest_plugins = ["raftstate.testing"]')
    pytester.makepyfile(tests)
    # Warnings are errors, so a client or node that a fixture leaves open fails the tests.
    return pytester.runpytest_subprocess("-W", "error")


@pytest.mark.gate
def test_each_test_gets_an_empty_store_that_is_closed_afterwards(
    pytester: pytest.Pytester,
) -> None:
    result = run_suite(
        pytester,
        """
        import asyncio
        import pytest
        import raftstate

        @pytest.mark.parametrize("run", [1, 2])
        def test_store(raftstate_store, run):
            assert raftstate_store.range().count == 0
            raftstate_store.put("k", b"v")
            assert raftstate_store.get("k").value == b"v"

        def test_url(raftstate_url):
            async def write():
                async with raftstate.connect_async(raftstate_url) as store:
                    await store.put("k", b"v")

            asyncio.run(write())
            with raftstate.connect(raftstate_url) as store:
                assert store.get("k").value == b"v"

        def test_store_and_url_belong_to_the_same_node(raftstate_store, raftstate_url):
            raftstate_store.put("k", b"v")
            with raftstate.connect(raftstate_url) as other:
                assert other.get("k").value == b"v"

        stores = []

        def test_fails(raftstate_store):
            stores.append(raftstate_store)
            raftstate_store.put("k", b"v")
            assert False

        def test_the_store_of_a_failed_test_is_closed():
            with pytest.raises(raftstate.ClosedError):
                stores[0].get("k")
        """,
    )
    result.assert_outcomes(passed=5, failed=1)


@pytest.mark.slow
@pytest.mark.processes
def test_the_cluster_fixture_survives_the_death_of_its_leader(pytester: pytest.Pytester) -> None:
    result = run_suite(
        pytester,
        """
        import raftstate

        def test_cluster(raftstate_cluster):
            with raftstate.connect(raftstate_cluster.url, timeout=30) as store:
                store.put("k", b"v")
                leader = raftstate_cluster.wait_for_leader()
                raftstate_cluster.kill(leader)
                assert store.get("k").value == b"v"
                raftstate_cluster.restart(leader)
                assert len(raftstate_cluster.endpoints) == 3
        """,
    )
    result.assert_outcomes(passed=1)


@pytest.mark.gate
def test_the_driver_and_the_cluster_need_no_pytest() -> None:
    program = (
        "import sys; sys.modules['pytest'] = None; from raftstate.testing import JobDriver, LocalCluster;"
        " print(JobDriver.__name__, LocalCluster.__name__)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "JobDriver LocalCluster\n"
