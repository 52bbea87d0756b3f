"""Fixtures and rules for all tests."""

from __future__ import annotations

import gc
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Generator, Iterator

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings

from raftstate._util.logs import reset_warnings
from raftstate._util.permissions import is_root
from raftstate.encryption.keyring import KEYS_FILE_VARIABLE, KEYS_VARIABLE, new_master_key
from raftstate.models.base import sigterm
from tests.support.clouds import keep_clouds_away
from tests.support.commands import run  # noqa: F401 (a fixture)
from tests.support.postgres_server import postgres  # noqa: F401 (a fixture)

pytest_plugins = [
    "tests.support.clocks",
    "tests.support.results",
    "tests.support.samples",
    "tests.support.skips",
    "tests.support.stores",
]
# pytest explains a failed `assert` only in test modules, in plugins, and in these.
pytest.register_assert_rewrite(
    "tests.admin.backup.sites",
    "tests.admin.offline.folders",
    "tests.admin.offline.sqlite_damage",
    "tests.proofs.prove.workers",
    "tests.server.node.consensus.distances",
    "tests.server.node.consensus.leases",
    "tests.server.node.consensus.load",
    "tests.server.node.consensus.rig",
    "tests.server.node.files.rig",
    "tests.server.node.members.fake_peer",
    "tests.server.node.rig",
    "tests.server.storage.log_damage",
    "tests.system.wire.stubs",
)
collect_ignore = [] if os.name == "nt" else ["windows"]

# A deadline and that health check would fail a test because the machine is slow at the moment. CI draws the
# same examples every time.
settings.register_profile(
    "any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize="CI" in os.environ
)
settings.load_profile("any machine")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add options to run the tests on other stores."""
    parser.addoption(
        "--with-keys", action="store_true", help="give all clients a master key, and use folders"
    )
    parser.addoption("--on-postgres", action="store_true", help="put the `store` fixture on PostgreSQL")


def pytest_configure(config: pytest.Config) -> None:
    """Keep the developer's master keys, access tokens and clouds away from the tests."""
    os.environ.pop(KEYS_FILE_VARIABLE, None)
    os.environ.pop(KEYS_VARIABLE, None)
    if config.getoption("with_keys"):
        os.environ[KEYS_VARIABLE] = new_master_key("tests")
    keep_clouds_away()
    settings_folder = tempfile.TemporaryDirectory()
    config.add_cleanup(settings_folder.cleanup)
    os.environ["XDG_CONFIG_HOME"] = settings_folder.name


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the millions of objects that stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Set the marks by which the gate runs each test only once."""
    # Coverage counts only tests that say what they expect, and that are the same everywhere. So it leaves out
    # random ones, and etcd's transcripts.
    if (
        item.nodeid.startswith(("tests/server/raft/", "tests/proofs/transcripts/"))
        and item.path.name not in ("test_exploration.py", "test_random_schedules.py", "test_transcripts.py")
        and not is_hypothesis_test(item.obj)
    ):
        item.add_marker("core")
    urls = item._fixtureinfo.name2fixturedefs.get("url")
    if urls and urls[-1].func.__module__ == "tests.integrations.conftest":
        item.add_marker("any_store")


@pytest.hookimpl(trylast=True)  # after -m has selected the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the tests with real processes first. They take longest, so all workers then end at about the same
    time. Skip the tests marked `root` for other users."""
    items.sort(key=lambda item: item.get_closest_marker("processes") is None)
    for item in items if config.getoption("with_keys") else ():
        if item.get_closest_marker("in_clear"):
            item.add_marker(pytest.mark.skip(reason="it depends on a store without encryption"))
    if is_root():
        return
    for item in items:
        if item.get_closest_marker("root"):
            item.add_marker(pytest.mark.skip(reason="only root can create the test's disk or network"))


if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell ignores Ctrl-C in its background jobs, and the programs that tests interrupt would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
_HANDLERS = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}


@pytest.fixture(autouse=True)
def _signals_are_as_at_the_start() -> None:
    """Undo what earlier tests did to signals. A program's `main` sets its handlers for good."""
    sigterm._workers.clear()
    for number, handler in _HANDLERS.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _no_warning_was_logged_yet() -> None:
    reset_warnings()


@pytest.fixture(autouse=True)
def _checkpoint_ids_follow_the_clock() -> None:
    """LangGraph's ids never go back, so after a test with a clock that is ahead they would stand still."""
    if (ids := sys.modules.get("langgraph.checkpoint.base.id")) is not None:
        ids._last_v6_timestamp = None


@pytest.fixture(autouse=True)
def _no_node_is_left() -> Iterator[None]:
    """Fail a test that leaves an embedded node running, because the node would disturb later tests."""
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        if thread.name in ("raftstate-node", "raftstate-log"):
            thread.join(10)
            assert not thread.is_alive(), f"{thread.name} still runs: close the store"
