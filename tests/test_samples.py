"""A sample keeps what the gate relies on."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import samples


class Item:
    def __init__(self, nodeid, config):
        self.nodeid, self.config = nodeid, config

    def get_closest_marker(self, name):
        return name if name in self.nodeid else None


FILES = ["tests/server/test_log.py", "tests/ui/test_pages.py"]
FUNCTIONS = [f"{file}::test_{name}" for file in FILES for name in ("case", "other")]
IDS = [f"{function}[{number}]" for function in FUNCTIONS for number in range(50)]


def sample(one_in=0, ids=IDS, mark="", **options):
    defaults, left_out = {"draw": "", "cover": None, "keep_critical": False, "keep_required": False}, []
    config = SimpleNamespace(
        option=SimpleNamespace(one_in=one_in, **defaults | options),
        hook=SimpleNamespace(pytest_deselected=lambda items: left_out.extend(items)),
        stash={},
    )
    collected = [Item(id, config) for id in ids]
    for item in collected:
        samples.pytest_itemcollected(item)
    items = [item for item in collected if mark in item.nodeid]
    samples.pytest_collection_modifyitems(config, items)
    assert sorted(item.nodeid for item in items + left_out) == sorted(id for id in ids if mark in id)
    return [item.nodeid for item in items]


def test_only_another_draw_changes_a_sample():
    assert sample(5) == sample(5) != sample(5, draw="other")
    assert (sample(1), sample()) == (IDS, [])


def test_a_sample_covers_each_file_or_function():
    assert [id.partition("::")[0] for id in sample(cover="file")] == FILES
    assert [id.partition("[")[0] for id in sample(cover="function")] == FUNCTIONS


def test_a_sample_keeps_critical_folders_and_cases():
    assert sample(keep_critical=True) == IDS[:150]


def test_a_test_of_each_critical_function_and_of_each_file_is_required():
    ids = [*IDS, "a.py::test_a[slow]", "a.py::test_b[gate]", "b.py::test_a[slow]", "b.py::test_b[prove]"]
    functions = [id.partition("[")[0] for id in sample(ids=ids, keep_required=True)]
    assert functions == [*FUNCTIONS[:3], "a.py::test_b", "b.py::test_a"]
    assert sample(ids=ids, mark="slow", keep_required=True) == ["b.py::test_a[slow]"]


def test_the_tests_of_a_guarantee_are_required_or_else_one_of_its_slow_ones():
    name = min(samples.cited_tests())
    ids = [f"{name}[{mark}-{number}]" for mark in ("gate", "slow", "prove") for number in range(2)]
    assert sample(ids=ids, keep_required=True) == ids[:2]
    assert sample(ids=ids[2:], keep_required=True) in ([ids[2]], [ids[3]])
    with pytest.raises(pytest.UsageError, match="without the mark `prove`"):
        sample(ids=ids[4:], keep_required=True)


def test_no_critical_path_has_moved():
    root = Path(__file__).parents[1]
    assert [start for start in samples.CRITICAL if not any(root.glob(f"{start}*"))] == []
