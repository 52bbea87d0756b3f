"""`--results=FOLDER` keeps `junit.xml` there, and in `logs/` the servers' logs of failed tests."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from raftstate.supervisor import LocalCluster
from tests.support.postgres_server import PostgresServer

_BEGAN = pytest.StashKey[float]()
_CLOCK_TICK_S = 0.05
"""The times of files may lag behind the clock by this much."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FOLDER", help="keep junit.xml and failed tests' logs")


@pytest.hookimpl(tryfirst=True)  # before pytest's own plugin reads `xmlpath`
def pytest_configure(config: pytest.Config) -> None:
    if config.option.results is not None:
        config.option.results = config.invocation_params.dir / config.option.results
        config.option.xmlpath = str(config.option.results / "junit.xml")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_BEGAN] = time.time() - _CLOCK_TICK_S


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    if report.failed and item.config.option.results is not None:
        name = re.sub(r"[^\w.-]+", "-", item.name)[:150]
        folder = item.config.option.results / "logs" / f"{name}-{crc32(item.nodeid.encode()):08x}"
        for log, kept in _logs(item):
            with suppress(OSError):  # the test may have broken its disk
                (folder / kept).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(log, folder / kept)
        if folder.exists():
            report.sections.append(("logs of its servers", str(folder)))
    return report


def _logs(item: pytest.Item) -> Iterator[tuple[Path, Path]]:
    """Yield the logs of a test's fixtures, and all that were written during it. Each has a relative name."""
    for name, value in (getattr(item, "funcargs", None) or {}).items():
        if isinstance(value, LocalCluster):
            yield from ((node.log, Path(name, node.name, "node.log")) for node in value.nodes)
        if isinstance(value, PostgresServer):
            yield value.folder / "log", Path(name, "postgres.log")
    base = item.config._tmp_path_factory.getbasetemp()
    with suppress(OSError):
        for log in base.rglob("*.log"):
            with suppress(OSError):
                if log.stat().st_mtime >= item.stash[_BEGAN]:
                    yield log, log.relative_to(base)
