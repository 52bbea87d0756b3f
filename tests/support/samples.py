"""`--one-in N` runs a sample of the selected tests. It depends only on their ids, and on `--draw`.

The *required* tests are chosen among all tests of a file, whichever marks are selected. So the steps of the
gate together run each of them once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from zlib import crc32

import pytest

from tests.support.guarantees import cited_tests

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
_COLLECTED = pytest.StashKey[list[pytest.Item]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="draw one test in N; 0: none")
    parser.addoption("--draw", default="", metavar="TEXT", help="another TEXT chooses other tests")
    parser.addoption("--cover", choices=[*_GROUP_ENDS_AT], help="the sample has at least one test of each")
    parser.addoption("--keep-critical", action="store_true", help="the sample has all critical tests")
    parser.addoption(
        "--keep-required",
        action="store_true",
        help="the sample has the tests of the guarantees, and a test of each critical function and each file",
    )


def pytest_itemcollected(item: pytest.Item) -> None:
    item.config.stash.setdefault(_COLLECTED, []).append(item)


def _has(item: pytest.Item, mark: str) -> bool:
    return item.get_closest_marker(mark) is not None


def _is_critical(item: pytest.Item) -> bool:
    return item.nodeid.startswith(CRITICAL) or _has(item, "case")


def _lot(item: pytest.Item) -> int:
    return crc32(f"{item.config.option.draw} {item.nodeid}".encode())


def _groups(items: Iterable[pytest.Item], kind: str) -> dict[str, list[pytest.Item]]:
    groups = defaultdict(list)
    for item in items:
        groups[item.nodeid.partition(_GROUP_ENDS_AT[kind])[0]].append(item)
    return groups


def _covering(items: Iterable[pytest.Item], kind: str, chosen: set[pytest.Item]) -> set[pytest.Item]:
    """Return one of the quickest tests of each file or function that has no chosen test."""
    return {
        min(group, key=lambda item: (_has(item, "slow"), _has(item, "gate"), _lot(item)))
        for group in _groups(items, kind).values()
        if chosen.isdisjoint(group)
    }


def _required(collected: list[pytest.Item]) -> set[pytest.Item]:
    items = [item for item in collected if not _has(item, "prove")]
    functions, required = _groups(items, "function"), set()
    for name in cited_tests() & _groups(collected, "function").keys():
        if name not in functions:
            raise pytest.UsageError(f"a guarantee cites {name}, so give it a case without the mark `prove`")
        quicker = {item for item in functions[name] if not _has(item, "slow")}
        required |= quicker | _covering(functions[name], "function", quicker)
    required |= _covering(filter(_is_critical, items), "function", required)
    return required | _covering(items, "file", required)


@pytest.hookimpl(trylast=True)  # after -m has selected the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    options = config.option
    if options.one_in == 1:
        return
    drawn = {item for item in items if options.one_in and _lot(item) % options.one_in == 0}
    if options.keep_critical:
        drawn.update(filter(_is_critical, items))
    if options.keep_required:
        drawn |= _required(config.stash.get(_COLLECTED, []))
    if options.cover:
        drawn |= _covering(items, options.cover, drawn)
    config.hook.pytest_deselected(items=[item for item in items if item not in drawn])
    items[:] = [item for item in items if item in drawn]
