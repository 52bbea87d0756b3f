"""`--one-in N` runs a sample of the selected tests. It depends only on their ids, and on `--draw`."""

from __future__ import annotations

from collections import defaultdict
from zlib import crc32

import pytest

CRITICAL = (
    "tests/admin/offline/test_recover",
    "tests/compat/",
    "tests/engines/embedded/",
    "tests/engines/postgres/test_chaos",
    "tests/engines/postgres/test_engine",
    "tests/engines/postgres/test_failures",
    "tests/engines/postgres/test_restores",
    "tests/engines/sqlite/",
    "tests/server/",
    "tests/system/processes/",
)
"""The ids of the tests of consensus, durability and compatibility begin so. Tests of a case count, too."""
_GROUP_ENDS_AT = {"file": "::", "function": "["}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one test in N, chosen by --draw")
    parser.addoption("--draw", default="", metavar="TEXT", help="another TEXT chooses other tests")
    parser.addoption("--cover", choices=[*_GROUP_ENDS_AT], help="the sample has at least one test of each")
    parser.addoption("--keep-critical", action="store_true", help="the sample has all critical tests")


def _is_critical(item: pytest.Item) -> bool:
    return item.nodeid.startswith(CRITICAL) or item.get_closest_marker("case") is not None


@pytest.hookimpl(trylast=True)  # after -m has selected the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    options = config.option
    if options.one_in <= 1:
        return
    lots = {item: crc32(f"{options.draw} {item.nodeid}".encode()) for item in items}
    drawn = {item for item in items if lots[item] % options.one_in == 0}
    if options.keep_critical:
        drawn.update(filter(_is_critical, items))
    if options.cover:
        groups = defaultdict(list)
        for item in items:
            groups[item.nodeid.partition(_GROUP_ENDS_AT[options.cover])[0]].append(item)
        drawn |= {min(group, key=lots.get) for group in groups.values() if drawn.isdisjoint(group)}
    config.hook.pytest_deselected(items=[item for item in items if item not in drawn])
    items[:] = [item for item in items if item in drawn]
