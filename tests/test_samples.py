"""A sample keeps what the gate relies on."""

from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from tests.support import samples


class Item(NamedTuple):
    nodeid: str

    def get_closest_marker(self, name):
        return name if name in self.nodeid else None


FILES = ["tests/server/test_log.py", "tests/ui/test_pages.py"]
FUNCTIONS = [f"{file}::test_{name}" for file in FILES for name in ("case", "other")]
IDS = [f"{function}[{number}]" for function in FUNCTIONS for number in range(50)]


def sample(one_in=10**9, draw="", cover=None, keep_critical=False):
    items, left_out = [*map(Item, IDS)], []
    config = SimpleNamespace(
        option=SimpleNamespace(one_in=one_in, draw=draw, cover=cover, keep_critical=keep_critical),
        hook=SimpleNamespace(pytest_deselected=lambda items: left_out.extend(items)),
    )
    samples.pytest_collection_modifyitems(config, items)
    assert sorted(item.nodeid for item in items + left_out) == sorted(IDS)
    return [item.nodeid for item in items]


def test_only_another_draw_changes_a_sample():
    assert sample(5) == sample(5) != sample(5, draw="other")
    assert (sample(1), sample()) == (IDS, [])


def test_a_sample_covers_each_file_or_function():
    assert [id.partition("::")[0] for id in sample(cover="file")] == FILES
    assert [id.partition("[")[0] for id in sample(cover="function")] == FUNCTIONS


def test_a_sample_keeps_critical_folders_and_cases():
    assert sample(keep_critical=True) == IDS[:150]


def test_no_critical_path_has_moved():
    root = Path(__file__).parents[1]
    assert [start for start in samples.CRITICAL if not any(root.glob(f"{start}*"))] == []
